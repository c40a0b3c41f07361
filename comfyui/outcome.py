# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The line that ends each sampling: which PCs computed, and what that gained.

Both come with the answers to the run's forwards. The gain is a ratio of two forecasts for
the deployment's workload: a step on the best single PC, and a step of the plan that ran.
"""

from __future__ import annotations

import collections
import dataclasses
import json
import math
import threading
import time
from typing import Any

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
    workload: tuple[tuple[str, int], ...]  # empty if the size is not known
    seconds: float  # from the first model call to the last answer
    calls: int
    is_paired: bool  # two calls were in flight together
    best_machine: str  # the fastest single machine; empty if the model fits on none
    shares: str  # the machines that computed
    summary: str  # the gain by the forecasts alone


class Outcome:
    """Collects what the answers of one run report. Its methods may be called from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._shares: dict[str, float] = collections.defaultdict(float)  # summed over forwards, by node name
        self._epochs: set[str] = set()
        self._speedup: dict[str, Any] = {}
        self._in_flight = 0
        self._paired = False  # at least two forwards were in flight together, as with CFG
        self._calls = 0
        self._start, self._end = math.inf, 0.0  # by time.perf_counter

    def count_in_flight(self, change: int) -> None:
        """Records that forwards have started, or ended if change is negative."""
        with self._lock:
            self._in_flight += change
            self._paired |= self._in_flight > 1

    def record(self, metadata: dict[str, str], seconds: float = 0.0) -> None:
        """Adds one answer and the time that it took. An older coordinator reports the stages' nodes but no shares."""
        nodes = _parse(metadata, "shares", list) or _parse(metadata, "timing", dict).get("stages") or []
        with self._lock:
            self._calls, self._end = self._calls + 1, time.perf_counter()
            self._start = min(self._start, self._end - seconds)
            for node in nodes:
                if isinstance(node, dict) and node.get("node_name"):
                    self._shares[str(node["node_name"])] += node.get("share") or 0.0
            self._epochs.add(metadata.get("epoch", ""))
            self._speedup = _parse(metadata, "speedup", dict)

    def describe(self) -> str:
        """Returns the line, which is empty if no answer named a node."""
        with self._lock:
            return "; ".join(part for part in (self._describe_shares(), self._gain()) if part)

    def to_image(self, deployment: str, workload: dict[str, int]) -> Image | None:
        """Returns the record of a finished sampling, or None if the cluster computed nothing."""
        with self._lock:
            if self._end <= self._start:
                return None
            gain = self._gain()
            return Image(
                deployment=deployment,
                workload=tuple(sorted(workload.items())),
                seconds=self._end - self._start,
                calls=self._calls,
                is_paired=self._paired,
                best_machine=self._speedup.get("node_name", ""),
                shares=self._describe_shares(),
                summary=gain[:1].upper() + gain[1:],
            )

    def _describe_shares(self) -> str:
        """Returns each PC's share of the work. The caller holds the lock."""
        shares = sorted(self._shares.items(), key=lambda item: -item[1])
        total = sum(share for _, share in shares)
        return ", ".join(f"{name} {100 * share / total:.0f} %" if total else name for name, share in shares)

    def _gain(self) -> str:
        """Returns the comparison with a single PC, or "" if it is not known. The caller holds the lock."""
        if len(self._epochs) > 1:
            return "the plan changed during the run"
        if self._speedup.get("fits") is False:
            return "the model does not fit on one PC"
        best, ratio = self._speedup.get("node_name"), self._speedup.get("pair" if self._paired else "forward")
        if not ratio:
            return ""
        if ratio >= 1 + SAME_SPEED:
            return f"{ratio:.1f} times as fast as {best} alone (forecast)"
        if list(self._shares) == [best]:
            return "no gain from other PCs"
        if 1 / ratio >= 1 + SAME_SPEED:
            return f"takes {1 / ratio:.1f} times as long as {best} alone (forecast)"
        return f"no faster than {best} alone (forecast)"


def describe_machines(deployment: dict[str, Any]) -> str:
    """Returns the PCs and devices of a deployment's plan, such as "den (cuda:0), attic (cuda:0)"."""
    devices: dict[str, dict[str, None]] = {}
    for stage in deployment.get("plan") or []:
        for member in stage.get("members") or [stage]:
            for rank in member.get("ranks") or [member]:
                devices.setdefault(member.get("node", ""), {})[rank.get("device", "")] = None
    return ", ".join(f"{node} ({', '.join(names)})" for node, names in devices.items())
