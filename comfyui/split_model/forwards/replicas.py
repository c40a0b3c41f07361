# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Asks the cluster for replicas of a deployment, lists them, and binds batch rows to them.

The coordinator adds a replica when the reported work repays its loading time. It sends an unbound forward to the
replica that finishes it first, within the numerics class of the first replica. Only a binding reaches another class.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import logging
import statistics
import threading
import time
import urllib.parse
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from ...cluster.client import Call
from ...errors import ClusterError
from ...lru import LRU
from ...wire import Malformed
from . import state as forwards_state

if TYPE_CHECKING:
    from ...cluster.cluster import Cluster, Target

log = logging.getLogger("distorch")

HEADER, HEADER_ONLY = "Distorch-Replica", "Distorch-Replica-Only"
REPEAT_SECONDS = 0.5  # between two requests with the same demand
RENEW_SECONDS = 4.0  # the same for a run whose replicas are ready. A request takes CPU time from the coordinator's PC.
TIMEOUT_SECONDS = 2.0
MAX_SIZES = 8  # output sizes of a deployment whose measurements are kept
SAMPLES = 3  # the fastest of so many forwards counts, because the first ones are slow
# A row cannot leave a replica of another class, so that replica counts as this much slower than expected.
OTHER_CLASS_MARGIN = 1.1
TRIALS = 2  # forwards that one run repeats on a replica to measure it
TRIAL_BRANCH = (1 << 16) - 1  # the last branch, which no condition gets

Metadata = dict[str, str]
# Sends a forward again with other headers and another branch. Returns the answer's metadata and output bytes.
Repeat = Callable[[dict[str, str], int, Call], tuple[Metadata, int]]


@dataclasses.dataclass(frozen=True)
class Replica:
    """One copy of a deployment's model."""

    nodes: tuple[str, ...]  # names of its PCs
    numerics: str  # its numerics class
    seconds: float  # per forward
    is_ready: bool
    name: str = ""  # such as den/cuda:1 for a further replica on the PC den
    is_measured: bool = True  # False: seconds relies on its forecast

    @property
    def node(self) -> str:
        """The name by which a row is bound to it."""
        return self.name or self.nodes[0]


class Demand(NamedTuple):
    ready: int  # forwards that could be in flight together
    expected: int  # forwards that are still to come
    any_class: bool


class RowBranch(NamedTuple):
    """The key of a recorded branch that computes one condition of one batch row."""

    condition: int
    row: int


class _Stage(NamedTuple):
    """One stage of an answer."""

    node: str
    device: str  # such as den/cuda:1
    seconds: float  # of computing


class _Deployment:
    """What this process knows about the replicas of one deployment. Any thread may use it."""

    def __init__(self, name: str) -> None:
        self._path = f"/v1/deployments/{urllib.parse.quote(name, safe='')}/replicas"
        self._lock = threading.Lock()
        self._listed: list[dict[str, Any]] = []
        self.copy_progress = ""  # of the model's background copies, as of the latest list
        self._sent: dict[bool, tuple[float, int]] = {}  # time and Demand.ready of the last request, by any_class
        self._measured: LRU[int, dict[str, collections.deque[float]]] = LRU(MAX_SIZES)  # by size and name
        # Independent forwards that ran without an on-demand replica. As many are expected to follow, so that many
        # short batches justify a replica as a long one does (the ski rental rule).
        self._missed = 0
        self._single = 0  # forwards since the last batch, for the same rule

    def query(self, wanted: Demand) -> str:
        """Returns a demand as the query of a URL."""
        with self._lock:
            expected = wanted.expected + (self._missed if wanted.any_class else self._single)
        return f"?ready={wanted.ready}&expected={expected}&any_class={str(wanted.any_class).lower()}"

    def send(self, cluster: Cluster, wanted: Demand, interval: float) -> None:
        """Sends a demand in the background, unless an equal one was sent within interval seconds."""
        with self._lock:
            now, self._single = time.monotonic(), 0 if wanted.any_class else self._single
            at, ready = self._sent.get(wanted.any_class, (now, 0))
            if wanted.ready <= ready and now - at < interval:
                return
            self._sent[wanted.any_class] = now, wanted.ready
            body = wanted._replace(expected=max(0, wanted.expected) + self._missed)._asdict()
        threading.Thread(target=self.fetch, args=(cluster, body), name="distorch-replicas", daemon=True).start()

    def fetch(self, cluster: Cluster, body: dict[str, Any] | None = None) -> None:
        """Updates the list. It is empty after an error."""
        try:
            client = cluster.client()
            answer = (
                client.send("POST", self._path, body, TIMEOUT_SECONDS)
                if body
                else client.get(self._path, TIMEOUT_SECONDS)
            )
        except ClusterError as e:
            log.debug("distorch: cannot list replicas: %s", e)
            answer = {}
        with self._lock:
            self._listed, self.copy_progress = answer.get("replicas") or [], answer.get("copy_progress", "")
            if any(r["on_demand"] for r in self._listed):
                self._missed = 0

    def count_forward(self, is_independent: bool) -> None:
        """Adds a forward to the work that could repay a replica. Trials are not work."""
        with self._lock:
            self._missed, self._single = self._missed + is_independent, self._single + 1

    def record(self, stage: _Stage, size: int, seconds: float) -> None:
        """Adds the computing time of a forward whose output has size bytes."""
        with self._lock:
            times = self._measured[size] = self._measured.get(size, {})
            name = stage.device if any(r["name"] == stage.device for r in self._listed) else stage.node
            times.setdefault(name, collections.deque(maxlen=SAMPLES)).append(seconds)

    def replicas(self) -> list[Replica]:
        """Returns the replicas, with times for the latest size. Unmeasured ones get the others' mean correction."""
        with self._lock:
            listed = self._listed
            sizes = [_corrections(listed, times) for times in reversed(self._measured.values())]
        factors: dict[str, float] = {}
        for size in sizes:  # an earlier size gives the speeds relative to a replica that was measured with both
            scale = next((factors[name] / size[name] for name in size if name in factors), None if factors else 1.0)
            if scale is not None:
                factors = {**{name: factor * scale for name, factor in size.items()}, **factors}
        usual = statistics.fmean(factors.values()) if factors else 1.0
        found = [
            Replica(
                nodes=tuple(r["nodes"]),
                numerics=r["numerics_class"],
                seconds=r["compute_seconds"] * factors.get(r["name"], usual) + r["transfer_seconds"],
                is_ready=r["ready"],
                name=r["name"],
                is_measured=r["name"] in factors,
            )
            for r in listed
        ]
        return _apply_cluster_times(found, [r.get("measured_seconds", 0.0) for r in listed])


def _apply_cluster_times(found: list[Replica], measured: list[float]) -> list[Replica]:
    """Returns the replicas with the speeds that the coordinator has measured, relative to the first. 0 means unknown.

    The coordinator also sees transfers and the forwards of other processes, but mixes their sizes. So where this
    process has a measurement too, the slower one counts.
    """

    def apply(replica: Replica, seconds: float) -> Replica:
        scaled = found[0].seconds * seconds / measured[0]
        return dataclasses.replace(replica, seconds=max(scaled, replica.seconds) if replica.is_measured else scaled)

    return [apply(r, seconds) if seconds and measured[0] else r for r, seconds in zip(found, measured)]


def _corrections(listed: list[dict[str, Any]], times: dict[str, collections.deque[float]]) -> dict[str, float]:
    """Returns the measured time of each replica divided by its forecast."""
    forecasts = {r["name"]: r["compute_seconds"] for r in listed if r["compute_seconds"] > 0}
    return {name: min(found) / forecasts[name] for name, found in times.items() if name in forecasts and min(found) > 0}


class Directory:
    """The known replicas of all deployments."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._deployments: weakref.WeakKeyDictionary[Any, dict[str, _Deployment]] = weakref.WeakKeyDictionary()
        self.sampling_targets: list[Any] = []

    def find(self, target: Target) -> _Deployment:
        """Returns the record of a target's deployment, which starts empty."""
        with self._lock:
            known = self._deployments.setdefault(target.cluster, {})
            if target.part not in known:
                known[target.part] = _Deployment(target.part)
            return known[target.part]


def demand(target: Target, ready: int, expected: int, *, any_class: bool, interval: float = REPEAT_SECONDS) -> None:
    """Reports independent work for a Target, without blocking. The coordinator forgets it after 10 s.

    Set any_class only for batch rows, never for parts of one image.
    """
    if ready > 1 and getattr(target, "owned", True):
        forwards_state.replicas.find(target).send(target.cluster, Demand(ready, expected, any_class), interval)


def list_replicas(target: Target, *, refresh: bool = False) -> list[Replica]:
    """Returns the replicas of a Target as of the latest demand, or with refresh as of now.

    Unbound runs use the numerics class of the first one.
    """
    deployment = forwards_state.replicas.find(target)
    if refresh:
        deployment.fetch(target.cluster)
    return deployment.replicas()


def _describe_copies() -> str:
    """Returns which PCs still copy the model of the running or latest sampling, with the remaining time, or ""."""
    return next(
        filter(None, (forwards_state.replicas.find(target).copy_progress for target in last_sampling_targets())), ""
    )


def count_ready(target: Target) -> int:
    """Returns the number of replicas that take unbound forwards, which is at least 1."""
    listed = list_replicas(target)
    return max(1, sum(r.is_ready and r.numerics == listed[0].numerics for r in listed))


def last_sampling_targets() -> list[Any]:
    """Returns the Targets that the running or latest sampling has used."""
    return list(forwards_state.replicas.sampling_targets)


def assign_rows(listed: list[Replica], rows: int) -> list[str]:
    """Returns the PC that each row of a batch is bound to, or "" for a row in the first replica's class.

    Each row goes to the replica that finishes it first (list scheduling), so a slow replica may get none. A row
    cannot leave another class, so such a replica gets none until it has been measured: see Routing.measuring.
    """
    usable = [
        r for i, r in enumerate(listed) if i == 0 or r.is_ready and (r.is_measured or r.numerics == listed[0].numerics)
    ]
    names = ["" if r.numerics == listed[0].numerics else r.node for r in usable]
    if not any(names):
        return [""] * rows
    seconds = [r.seconds * (OTHER_CLASS_MARGIN if name else 1) for r, name in zip(usable, names)]
    finish, assigned = list(seconds), []
    for _ in range(rows):
        best = finish.index(min(finish))
        finish[best] += seconds[best]
        assigned.append(names[best])
    return assigned


class Routing:
    """Chooses the replicas for the forwards of one run. Any thread may use it."""

    def __init__(self) -> None:
        self.steps_at_once = 1  # multiplies the ready forwards of each later demand
        self._lock = threading.Lock()
        self._is_sampling = False
        self._demand: Demand | None = None
        self._rows = 1  # that may run in different classes
        self._assigned: dict[str, list[str]] = {}  # the result of assign_rows, by deployment
        self._lost: set[str] = set()  # PCs that did not take a bound forward; the run does not return to them
        self._computed: dict[tuple[str, str], set[int]] = {}  # rows, by PC and class
        self._trials: collections.Counter[tuple[str, str]] = collections.Counter()  # by deployment and replica
        self._has_answer = False
        self._is_in_trial = False

    def begin_sampling(self) -> None:
        self._is_sampling, forwards_state.replicas.sampling_targets = True, []

    def expect(self, wanted: Demand, rows: int = 1) -> None:
        """Sets the run's demand, unless it has a larger one. rows is the size of a batch of independent images."""
        wanted = wanted._replace(ready=wanted.ready * self.steps_at_once)
        with self._lock:
            self._rows = rows
            if self._demand is None or wanted.ready >= self._demand.ready:
                self._demand = wanted

    def query(self, target: Target) -> str:
        """Returns the query with which a run that has not begun requests its deployment.

        By it, the coordinator chooses between devices that share each forward and a replica on each of them.
        """
        return "" if self._demand is None else forwards_state.replicas.find(target).query(self._demand)

    def route(self, target: Target, row: int) -> dict[str, str]:
        """Returns the HTTP headers of a forward, and reports the run's demand. The deployment must be placed."""
        with self._lock:
            if self._is_sampling and target not in forwards_state.replicas.sampling_targets:
                forwards_state.replicas.sampling_targets.append(target)
            if (wanted := self._demand) is None:
                return {}
            interval = RENEW_SECONDS if self._has_answer and _are_replicas_ready(target) else REPEAT_SECONDS
            demand(target, wanted.ready, wanted.expected, any_class=wanted.any_class, interval=interval)
            node = self._node_of_row(target, row)
            return {HEADER: urllib.parse.quote(node)} if node and node not in self._lost else {}

    def _node_of_row(self, target: Target, row: int) -> str:
        """The rows are assigned once, so that each stays in its class for all steps. The caller holds the lock."""
        if target.part not in self._assigned:
            is_divisible = self._rows > 1 and target.owned
            self._assigned[target.part] = assign_rows(_list_for_rows(target), self._rows) if is_divisible else []
        assigned = self._assigned[target.part]
        return assigned[row] if row < len(assigned) == self._rows else ""

    @contextlib.contextmanager
    def measuring(self, target: Target, repeat: Repeat) -> Iterator[None]:
        """Surrounds a forward of a batch, and repeats it on an unmeasured replica of another class.

        The run does not wait for this trial, and discards its output. The end of the run cancels it.
        """
        call = Call()
        if node := self._begin_trial(target):
            threading.Thread(
                target=self._run_trial, args=(target, node, repeat, call), name="distorch-trial", daemon=True
            ).start()
        try:
            yield
        except BaseException:
            call.cancel()
            raise

    def _begin_trial(self, target: Target) -> str:
        """Returns the replica to try now, or "".

        The run's first answer fixes its class, so it must not be a trial's.
        """
        with self._lock:
            if self._is_in_trial or not self._has_answer or not self._assigned.get(target.part):
                return ""
            listed = list_replicas(target)
            for r in listed:
                count = self._trials[target.part, r.node]
                if r.is_ready and r.numerics != listed[0].numerics and count < TRIALS and (count or not r.is_measured):
                    self._trials[target.part, r.node], self._is_in_trial = count + 1, True
                    return r.node
        return ""

    def _run_trial(self, target: Target, node: str, repeat: Repeat, call: Call) -> None:
        try:
            metadata, size = repeat({HEADER: urllib.parse.quote(node), HEADER_ONLY: "1"}, TRIAL_BRANCH, call)
            if stages := _stages_of(metadata):
                forwards_state.replicas.find(target).record(stages[0], size, max(s.seconds for s in stages))
        except (ClusterError, Malformed) as e:
            log.debug("distorch: cannot measure the replica on %s: %s", node, e)
        finally:
            with self._lock:
                self._is_in_trial = False

    def record(self, target: Target, row: int, headers: dict[str, str], metadata: Metadata, size: int) -> None:
        """Records the answer to a forward that had these headers. size is the number of its output's bytes."""
        stages = _stages_of(metadata)
        if not stages:
            return
        bound = urllib.parse.unquote(headers.get(HEADER, ""))
        with self._lock:
            self._has_answer = True
            numerics = metadata.get("replica_class", "")
            # It is true if another GPU of the PC has replaced the bound one.
            is_replaced = any(node == bound and other != numerics for node, other in self._computed)
            if is_replaced or bound and not any(bound in (s.node, s.device) for s in stages):
                self._lost.add(bound)
            elif bound and bound in self._assigned.get(target.part, ()):
                self._computed.setdefault((bound, numerics), set()).add(row)
            is_independent = self._demand is not None and self._demand.ready > 1
        deployment = forwards_state.replicas.find(target)
        deployment.count_forward(is_independent)
        deployment.record(stages[0], size, max(s.seconds for s in stages))

    def describe(self) -> list[str]:
        """Returns a line for each PC that computed rows of the batch in another numerics class.

        It also returns a line about copies.
        """
        with self._lock:
            lines = [
                _describe_rows(rows, *where, where[0] in self._lost) for where, rows in sorted(self._computed.items())
            ]
            could_use_help = self._is_sampling and self._demand is not None and self._demand.ready > 1
        copies = _describe_copies() if could_use_help else ""
        return [*lines, copies] if copies else lines


def _are_replicas_ready(target: Target) -> bool:
    listed = list_replicas(target)
    return len(listed) > 1 and all(r.is_ready for r in listed)


def _list_for_rows(target: Target) -> list[Replica]:
    """Returns the replicas for assign_rows. A batch waits for a new list only if it may bind rows to another class."""
    return list_replicas(target, refresh=len({r.numerics for r in list_replicas(target)}) != 1)


def _describe_rows(rows: set[int], node: str, numerics: str, is_lost: bool) -> str:
    images = f"{'image' if len(rows) == 1 else 'images'} {', '.join(str(row + 1) for row in sorted(rows))} of the batch"
    if is_lost:
        return (
            f"{images} began on {node} (numerics class {numerics}) "
            "and continued in another class, because that replica was lost"
        )
    return f"{images} ran on {node} (numerics class {numerics}); to repeat that, set run_on to {node} in the loader"


def _stages_of(metadata: Metadata) -> list[_Stage]:
    """Returns the stages of an answer, or none if its timing is missing."""
    try:
        stages = json.loads(metadata["timing"])["stages"]
        return [_Stage(s["node_name"], f"{s['node_name']}/{s['device']}", float(s["compute_seconds"])) for s in stages]
    except (KeyError, TypeError, ValueError):
        return []
