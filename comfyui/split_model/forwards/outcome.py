# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes a finished sampling. The sampler gets one sentence, with the GPUs that computed and the measured duration.

The log and the tab also get each PC's share, and the ratio to ComfyUI alone. The shares come with the answers to the
run's forwards. A forecast is never part of the ratio.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import dataclasses
import json
import math
import re
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ...cluster import late
from ...cluster.endpoint import coded_state
from ...cluster.endpoint import state as endpoint_state
from ...gain import timing, wording

DEPENDS_ON_SHARES = re.compile(r"/(tokens|shards)\d")  # It matches such numerics classes.

_COLLECTED: contextvars.ContextVar[list[Outcome] | None] = contextvars.ContextVar("distorch_outcomes", default=None)


@contextlib.contextmanager
def collecting() -> Iterator[list[Outcome]]:
    """Yields a list that gets the outcome of each run which the enclosed code begins."""
    outcomes: list[Outcome] = []
    token = _COLLECTED.set(outcomes)
    try:
        yield outcomes
    finally:
        _COLLECTED.reset(token)


def _parse(metadata: dict[str, str], key: str, kind: type) -> Any:
    """Returns a JSON value of an answer's metadata. It is empty if it is missing or malformed."""
    try:
        value = json.loads(metadata.get(key, ""))
    except ValueError:
        return kind()
    return value if isinstance(value, kind) else kind()


def _list_members(metadata: dict[str, str]) -> list[dict[str, Any]]:
    """Returns the GPUs that have shared a stage of a forward."""
    members = (each for each in _parse(metadata, "members", list) if isinstance(each, dict))
    return [each for each in members if each.keys() >= {"node_name", "device", "share", "heads"}]


def _list_gpus(stages: list[Any], node: str) -> set[str]:
    """Returns the GPUs of a node that an answer's stages name. ComfyUI's own, or a PC's only one, has the PC's name."""
    devices = {stage.get("device") for stage in stages if isinstance(stage, dict) and stage.get("node_name") == node}
    names = (f"{node}/{device}" for device in devices - {"cpu"})
    return {name if name in endpoint_state.cluster.gpu_names else node for name in names} or {node}


@dataclasses.dataclass(frozen=True)
class Image:
    """A finished sampling, for the sidebar tab."""

    deployment: str  # empty if a worker has sampled it
    workload: dict[str, int]  # empty if the size is not known
    seconds: float  # measured, from the first model call to the last answer
    steps: int  # model calls for each condition; 0 if unknown
    total_seconds: float  # also includes loading and waits
    alone_seconds: float | None  # the baseline; None if there is no ratio
    is_ahead: bool  # it was sampled before its prompt's turn
    shares: str  # the machines that computed
    notes: str  # the rest of the line
    estimated_alone_seconds: float | None = None  # from ComfyUI's own part of shared steps; it gives no ratio


class Outcome:
    """Collects what the answers of one run report. Its methods may be called from any thread."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock, self._created = clock, clock()
        self._duration = ""  # with its ratio; set by finish
        self._total_seconds: float | None = None  # set by finish
        self._alone_seconds: float | None = None  # set by finish
        self._savings: list[float] = []  # see note_saving
        self.has_parallel_steps = False  # set before the first step
        self._lock = threading.Lock()
        self._shares: dict[str, float] = collections.defaultdict(float)  # summed over forwards, by PC or GPU
        self._gpus: set[str] = set()  # They include those that share a PC's part of a forward.
        self._classes: dict[str, dict[str, None]] = collections.defaultdict(dict)  # node names, by numerics class
        self._epochs: set[str] = set()
        self._pipelines: set[str] = set()
        self._last: dict[str, str] = {}  # metadata
        self._start, self._end = math.inf, 0.0  # of the forwards
        self._place = ""  # names another PC that computed in ComfyUI's place
        self._job_seconds: float | None = None  # set if a job has computed the run
        self._is_early = False  # that job has computed it before its prompt's turn
        self.kernel_note = ""  # See timing.ClusterRun.
        timing.follow_run(self._describe_run)
        if (collected := _COLLECTED.get()) is not None:
            collected.append(self)

    def note_job(self, text: str, seconds: float, is_early: bool) -> None:
        """Names the GPU whose job computed the whole image."""
        with self._lock:
            self._place = text
            self._job_seconds = seconds
            self._is_early = is_early

    def note_saving(self, seconds: float) -> None:
        """Records how much longer ComfyUI alone is estimated to need for a shared step. It may be negative."""
        with self._lock:
            self._savings.append(seconds)

    def list_pcs(self) -> list[str]:
        """Returns the GPUs that the answers have named. A PC's name stands for a GPU that has no other name."""
        with self._lock:
            return sorted(self._gpus)

    def _describe_run(self) -> timing.ClusterRun:
        last = self._last
        numerics_class = last.get("replica_class") or last.get("class", "")
        members = _list_members(last) if DEPENDS_ON_SHARES.search(numerics_class) else []
        shares = (f"{each['node_name']}/{each['device']} {each['share']:.4f} {each['heads']:.4f}" for each in members)
        return timing.ClusterRun(tuple(self.list_pcs()), ", ".join(shares), self.kernel_note)

    def record(self, metadata: dict[str, str], seconds: float = 0.0) -> None:
        """Adds one answer and the time that it took."""
        stages = _parse(metadata, "timing", dict).get("stages") or []
        nodes = _parse(metadata, "shares", list) or stages
        numerics = metadata.get("replica_class") or metadata.get("class", "")
        with self._lock:
            self._last, self._end = metadata, self._clock()
            self._start = min(self._start, self._end - seconds)
            for node in nodes:
                if isinstance(node, dict) and node.get("node_name"):
                    gpus = _list_gpus(stages, str(node["node_name"]))
                    name = min(gpus) if len(gpus) == 1 else str(node["node_name"])
                    self._gpus |= _list_gpus([*stages, *_list_members(metadata)], str(node["node_name"]))
                    self._shares[name] += node.get("share") or 0.0
                    self._classes[numerics][name] = None
            self._epochs.add(metadata.get("epoch", ""))
            self._pipelines.add(metadata.get("pipeline", "0"))

    def show(self, notices: Sequence[str] = ()) -> None:
        """Shows the finished run below its node, unless the record of its prompt gives that text."""
        gpus = self._name_gpus()
        if not gpus or self._total_seconds is None:
            return
        if not timing.keep_report(timing.Report(gpus, self._total_seconds, tuple(notices), self._alone_seconds)):
            late.show("\n".join([*notices, wording.describe_origin(gpus, self._total_seconds)]))

    def _name_gpus(self) -> tuple[str, ...]:
        """Returns the GPUs for the user, with ComfyUI's own one first. The answers name that one after its PC."""
        gpus = self.list_pcs()
        local = endpoint_state.machine.nodes
        own = {node for node in local if len(local) == 1 or any(gpu.startswith(f"{node}/") for gpu in gpus)}
        own = own.difference(endpoint_state.cluster.gpu_names) | {wording.THIS_GPU}
        others = tuple(gpu for gpu in gpus if gpu not in own)
        return others if len(others) == len(gpus) else (wording.THIS_GPU, *others)

    def describe(self) -> str:
        """Returns the line for the log, which is empty if no answer named a node."""
        with self._lock:
            parts = self._describe_shares(), self._duration if self._shares else "", self._describe_notes()
            return "; ".join(filter(None, parts))

    def finish(self, deployment: str, workload: dict[str, int], steps: int) -> Image | None:
        """Ends a sampling on its node's thread. Returns its record, or None if the cluster computed nothing."""
        with self._lock:
            if self._end <= self._start:
                return None
            weights = self._shares if any(self._shares.values()) else dict.fromkeys(self._shares, 1.0)
            alone = timing.record_sampling({name: weight / sum(weights.values()) for name, weight in weights.items()})
            seconds, total = self._end - self._start, self._clock() - self._created
            if self._job_seconds is not None:
                seconds = total = self._job_seconds
            if self._is_early:  # it ran beside other prompts, so only its queue has a ratio
                alone = None
            self._place = self._place or timing.read_place()
            self._total_seconds, self._alone_seconds = total, alone
            self._duration = wording.describe_duration(total, alone)
            return Image(
                deployment=deployment,
                workload=dict(workload),
                seconds=seconds,
                steps=steps,
                total_seconds=total,
                alone_seconds=alone,
                is_ahead=self._is_early,
                shares=self._describe_shares(),
                notes=self._describe_notes(),
                estimated_alone_seconds=self._estimate_alone(total),
            )

    def _estimate_alone(self, total_seconds: float) -> float | None:
        """The lower median omits a first step, whose time includes loading. The caller holds the lock."""
        if len(self._savings) < 2:
            return None
        return total_seconds + len(self._savings) * statistics.median_low(self._savings)

    def _describe_notes(self) -> str:
        """Returns the placement, and the methods that change the output. The caller holds the lock."""
        steps = "parallel steps, which change the output" if self.has_parallel_steps else ""
        parts = self._describe_placement(), coded_state.describe_class(self._last.get("class", "")), steps
        return "; ".join(filter(None, parts))

    def _describe_shares(self) -> str:
        """Returns each PC's share of the work. The caller holds the lock."""
        shares = sorted(self._shares.items(), key=lambda item: -item[1])
        total = sum(share for _, share in shares)
        return ", ".join(f"{name} {100 * share / total:.0f} %" if total else name for name, share in shares)

    def _describe_placement(self) -> str:
        """Returns a remark about where the run was computed, or "". The caller holds the lock."""
        if self._place and len(self._classes) < 2:
            return self._place
        if not self._shares:
            return ""
        if len(self._epochs) > 1:
            return "the plan changed during the run"
        if len(self._classes) > 1 or self._pipelines != {"0"}:
            return self._describe_replicas()
        if {name.partition("/")[0] for name in self._shares} <= set(endpoint_state.machine.nodes):
            return "this machine computed everything"
        forwards = _parse(self._last, "comfyui", dict)
        if known := [forwards[name] for name in endpoint_state.machine.nodes if name in forwards]:
            return "" if any(known) else "expected to be too large for ComfyUI alone"
        return "expected to be too large for one PC" if _parse(self._last, "speedup", dict).get("fits") is False else ""

    def _describe_replicas(self) -> str:
        """Names the numerics classes if they differ, because equal seeds give equal images only within a class."""
        if len(self._classes) > 1:
            return "numerics class " + ", ".join(f"{c} on {' and '.join(on)}" for c, on in self._classes.items())
        return "on a replica" if len(self._pipelines) == 1 else f"on {len(self._pipelines)} replicas"


def describe_machines(deployment: dict[str, Any]) -> str:
    """Returns the PCs and devices of a deployment's plan, such as "den (cuda:0), attic (cuda:0)"."""
    devices: dict[str, dict[str, None]] = {}
    for stage in deployment.get("plan") or []:
        for member in stage.get("members") or [stage]:
            for rank in member.get("ranks") or [member]:
                devices.setdefault(member.get("node", ""), {})[rank.get("device", "")] = None
    return ", ".join(f"{node} ({', '.join(names)})" for node, names in devices.items())
