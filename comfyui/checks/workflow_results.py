# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The results of Check with my workflow since ComfyUI has started."""

from __future__ import annotations

import collections
import dataclasses
from typing import Any

from .workflow_measures import DIFFERENCE_GAIN, Times
from .workflow_verdict import judge

EVENT = "distorch_check"
MAX_RESULTS = 8


@dataclasses.dataclass(frozen=True)
class Row:
    """One rendering. It has either a problem, or times and frames."""

    name: str
    times: Times | None = None
    speed: str = ""  # compared with ComfyUI alone
    pcs: list[str] = dataclasses.field(default_factory=list)  # that sampled
    notes: list[str] = dataclasses.field(default_factory=list)
    worst: int = 0  # this and the next three are the fields of a Difference
    visibility: str = ""
    text: str = ""
    error: float | None = None
    frames: list[dict[str, str]] = dataclasses.field(default_factory=list)  # parameters of ComfyUI's route /view
    differences: list[dict[str, str]] = dataclasses.field(default_factory=list)
    problem: str = ""


@dataclasses.dataclass
class Result:
    prompt_id: str
    time: float  # seconds since 1970
    models: list[str] = dataclasses.field(default_factory=list)
    activity: str = ""  # empty when the check has ended
    problem: str = ""  # why it ended early
    rows: list[Row] = dataclasses.field(default_factory=list)  # ComfyUI alone is the first
    offers_sharing: bool = False
    difference_gain: int = DIFFERENCE_GAIN


class Results:
    """The execution thread publishes, and any thread reads."""

    def __init__(self, server: Any) -> None:
        self.latest: dict[str, Any] | None = None  # may still be running
        self.ended: collections.deque[dict[str, Any]] = collections.deque(maxlen=MAX_RESULTS)
        self._server = server

    def publish(self, result: Result) -> None:
        """Stores a copy, and sends it to the page that has queued the running prompt."""
        fields = dataclasses.asdict(result)
        if not result.activity:
            verdict = judge(result.rows, result.problem)
            fields |= {"verdict": verdict.text, "has_passed": verdict.has_passed}
            self.ended.append(fields)
        self.latest = fields
        if self._server.client_id is not None:
            self._server.send_sync(EVENT, self.latest, self._server.client_id)
