# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The line that ends each sampling: which PCs computed, and what that gained.

Both come with the answers to the run's forwards. The gain is a ratio of two forecasts for the deployment's
workload: a step in ComfyUI alone on this machine, and a step of the plan that ran. If the cluster has not
measured this machine's GPU, the best single PC takes its place. A measurement is never part of a ratio,
because an error of the forecast would then appear as a gain or a loss.
"""

from __future__ import annotations

import collections
import dataclasses
import json
import math
import threading
import time
from typing import Any

from . import coded_state, machine

SAME_SPEED = 0.05  # a gain or loss below this fraction counts as none


def _parse(metadata: dict[str, str], key: str, kind: type) -> Any:
    """Returns a JSON value of an answer's metadata. It is empty if it is missing or malformed."""
    try:
        value = json.loads(metadata.get(key, ""))
    except ValueError:
        return kind()
    return value if isinstance(value, kind) else kind()


@dataclasses.dataclass(frozen=True)
class Image:
    """A finished sampling, for the sidebar tab."""

    deployment: str
    workload: dict[str, int]  # empty if the size is not known
    seconds: float  # measured, from the first model call to the last answer
    shares: str  # the machines that computed
    summary: str  # the rest of the line, as a headline
    baseline: str = ""  # such as "ComfyUI alone"; empty if there is no ratio
    speedup: float = 0.0  # over the baseline, by the forecasts


@dataclasses.dataclass(frozen=True)
class _Gain:
    text: str
    baseline: str = ""
    speedup: float = 0.0


def _compare(speedup: float, baseline: str) -> _Gain:
    if speedup >= 1 + SAME_SPEED:
        text = f"{speedup:.1f} times as fast as"
    elif 1 / speedup >= 1 + SAME_SPEED:
        text = f"takes {1 / speedup:.1f} times as long as"
    else:
        text = "no faster than"
    return _Gain(f"{text} {baseline} (forecast)", baseline, speedup)


class Outcome:
    """Collects what the answers of one run report. Its methods may be called from any thread."""

    def __init__(self) -> None:
        self.has_parallel_steps = False  # set before the first step
        self._lock = threading.Lock()
        self._shares: dict[str, float] = collections.defaultdict(float)  # summed over forwards, by node name
        self._classes: dict[str, dict[str, None]] = collections.defaultdict(dict)  # node names, by numerics class
        self._epochs: set[str] = set()
        self._pipelines: set[str] = set()
        self._last: dict[str, str] = {}  # metadata
        self._in_flight = 0
        self._paired = False  # at least two forwards were in flight together, as with CFG
        self._start, self._end = math.inf, 0.0  # by time.perf_counter
        self._place = ""  # replaces the gain if another PC computed in ComfyUI's place
        self._ahead_start, self._ahead_end = math.inf, 0.0  # of the forwards that were computed ahead

    def note_place(self, text: str) -> None:
        """Names the PC that computed the whole image, instead of a forecast gain."""
        self._place = text

    def note_ahead(self, text: str, start: float, end: float) -> None:
        """Does the same for a forward that was computed before its prompt's turn, between two times."""
        with self._lock:
            self._place, self._ahead_start, self._ahead_end = text, min(self._ahead_start, start), max(self._ahead_end, end)

    def list_pcs(self) -> list[str]:
        """Returns the PCs that the answers have named."""
        with self._lock:
            return list(self._shares)

    def count_in_flight(self, change: int) -> None:
        """Records that forwards have started, or ended if change is negative."""
        with self._lock:
            self._in_flight += change
            self._paired |= self._in_flight > 1

    def record(self, metadata: dict[str, str], seconds: float = 0.0) -> None:
        """Adds one answer and the time that it took. An older coordinator reports the stages' nodes but no shares."""
        nodes = _parse(metadata, "shares", list) or _parse(metadata, "timing", dict).get("stages") or []
        numerics = metadata.get("replica_class") or metadata.get("class", "")
        with self._lock:
            self._last, self._end = metadata, time.perf_counter()
            self._start = min(self._start, self._end - seconds)
            for node in nodes:
                if isinstance(node, dict) and node.get("node_name"):
                    self._shares[str(node["node_name"])] += node.get("share") or 0.0
                    self._classes[numerics][str(node["node_name"])] = None
            self._epochs.add(metadata.get("epoch", ""))
            self._pipelines.add(metadata.get("pipeline", "0"))

    def describe(self) -> str:
        """Returns the line, which is empty if no answer named a node."""
        with self._lock:
            shares = "" if self._place and len(self._shares) == 1 else self._describe_shares()
            return "; ".join(part for part in (shares, self._summarise()) if part)

    def to_image(self, deployment: str, workload: dict[str, int]) -> Image | None:
        """Returns the record of a finished sampling, or None if the cluster computed nothing."""
        with self._lock:
            if self._end <= self._start:
                return None
            gain, summary = self._gain(), self._summarise()
            return Image(
                deployment=deployment,
                workload=dict(workload),
                seconds=self._ahead_end - self._ahead_start if self._ahead_end else self._end - self._start,
                shares=self._describe_shares(),
                summary=summary[:1].upper() + summary[1:],
                baseline=gain.baseline,
                speedup=gain.speedup,
            )

    def _summarise(self) -> str:
        """Returns the gain, and names the methods that change the output. The caller holds the lock."""
        steps = "parallel steps, which change the output" if self.has_parallel_steps else ""
        parts = self._gain().text, coded_state.describe_class(self._last.get("class", "")), steps
        return "; ".join(part for part in parts if part)

    def _describe_shares(self) -> str:
        """Returns each PC's share of the work. The caller holds the lock."""
        shares = sorted(self._shares.items(), key=lambda item: -item[1])
        total = sum(share for _, share in shares)
        return ", ".join(f"{name} {100 * share / total:.0f} %" if total else name for name, share in shares)

    def _gain(self) -> _Gain:
        """Returns the second part of the line, whose text is empty if nothing is known. The caller holds the lock."""
        if self._place and len(self._classes) < 2:
            return _Gain(self._place)
        if not self._shares:
            return _Gain("")
        if len(self._epochs) > 1:
            return _Gain("the plan changed during the run")
        if len(self._classes) > 1 or not self._is_forecast():
            return _Gain(self._describe_replicas())
        if set(self._shares) <= set(machine.THIS.nodes):
            return _Gain("this machine computed everything")
        return self._compare_with_comfyui() or self._compare_with_best_machine()

    def _is_forecast(self) -> bool:
        """Returns whether the plan's forecast describes this run. It does not cover replicas that were added later."""
        if self._pipelines == {"0"}:
            return True
        forecast = _parse(self._last, "forecast", dict)
        is_pair_parallel = forecast.get("pair_s", math.inf) < 2 * (1 - SAME_SPEED) * forecast.get("step_s", 0)
        return self._pipelines == {"0", "1"} and self._paired and is_pair_parallel

    def _describe_replicas(self) -> str:
        """Names the numerics classes if they differ, because equal seeds give equal images only within a class.

        lookahead/replay.py names the class of a whole prompt that ran in another one than the first replica's.
        """
        if len(self._classes) > 1:
            return "numerics class " + ", ".join(f"{c} on {' and '.join(on)}" for c, on in self._classes.items())
        return "on a replica" if len(self._pipelines) == 1 else f"on {len(self._pipelines)} replicas"

    def _compare_with_comfyui(self) -> _Gain | None:
        """Returns None if there is no forecast for ComfyUI on this machine."""
        forwards = _parse(self._last, "comfyui", dict)
        known = [forwards[name] for name in machine.THIS.nodes if name in forwards]
        planned = _parse(self._last, "forecast", dict).get("pair_s" if self._paired else "step_s")
        if not known or not planned:
            return None
        if not any(known):
            return _Gain("too large for ComfyUI alone")
        return _compare(min(filter(None, known)) * (2 if self._paired else 1) / planned, "ComfyUI alone")

    def _compare_with_best_machine(self) -> _Gain:
        speedup = _parse(self._last, "speedup", dict)
        if speedup.get("fits") is False:
            return _Gain("the model does not fit on one PC")
        best, ratio = speedup.get("node_name"), speedup.get("pair" if self._paired else "forward")
        if not ratio:
            return _Gain("")
        if list(self._shares) == [best] and ratio < 1 + SAME_SPEED:
            return _Gain("on the fastest single PC")
        return _compare(ratio, f"{best} alone")


def describe_machines(deployment: dict[str, Any]) -> str:
    """Returns the PCs and devices of a deployment's plan, such as "den (cuda:0), attic (cuda:0)"."""
    devices: dict[str, dict[str, None]] = {}
    for stage in deployment.get("plan") or []:
        for member in stage.get("members") or [stage]:
            for rank in member.get("ranks") or [member]:
                devices.setdefault(member.get("node", ""), {})[rank.get("device", "")] = None
    return ", ".join(f"{node} ({', '.join(names)})" for node, names in devices.items())
