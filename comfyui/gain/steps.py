# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's step timer. Forecasts, baselines and Check with my workflow all read their step times from it.

It has no clock, because the scheduler imports it. All times are seconds of the caller's clock.
"""

from __future__ import annotations

from typing import NamedTuple

RECENT_GAPS = 9  # A forecast uses the median of this many gaps.
STALL_FACTOR = 2.5  # A step that takes this multiple of the second longest step has stalled.


class Report(NamedTuple):
    """One update of a node's progress bar."""

    time: float
    done: float
    total: float


class Gap(NamedTuple):
    """The interval between two consecutive reports of one sampling."""

    step_seconds: float
    steps: float


class StepTimer:
    """Times the steps of one node. A sampling's first step is in no gap, because it includes loading."""

    def __init__(self) -> None:
        self.samplings: list[int] = []  # The number of steps of each sampling. A detailer samples once for each face.
        self._reports: list[Report] = []
        self._gaps: list[Gap] = []

    @property
    def latest(self) -> Report:
        """The latest report. Its fields are 0 before the first report."""
        return self._reports[-1] if self._reports else Report(0.0, 0, 0)

    def record(self, now: float, done: float, total: float, since: float | None = None) -> None:
        """Adds a report. since is the start of its steps, which defaults to the time of the previous report."""
        previous = self.latest
        if self._reports and done > previous.done:
            steps = done - previous.done
            self._gaps.append(Gap((now - (previous.time if since is None else since)) / steps, steps))
        else:
            self.samplings.append(int(total))
        self._reports.append(Report(now, done, total))

    def list_recent_seconds(self, skipped_gaps: int = 0) -> list[float]:
        """Returns the seconds per step of the latest gaps. The node's first skipped_gaps gaps are never included."""
        return [gap.step_seconds for gap in self._gaps[max(skipped_gaps, len(self._gaps) - RECENT_GAPS) :]]

    def measure_sampling(self, node_seconds: float) -> float | None:
        """Returns the time of the node's only sampling without loading and without a stall.

        It returns None for several samplings, and for fewer than three reports.
        """
        if len(self.samplings) != 1 or len(self._gaps) < 2:
            return None
        gaps = sorted(self._gaps)
        if gaps[-1].step_seconds > STALL_FACTOR * gaps[-2].step_seconds:
            gaps[-1] = Gap(gaps[-2].step_seconds, gaps[-1].steps)
        first = self._reports[0]
        last = self._reports[-1]
        later_seconds = sum(gap.step_seconds * gap.steps for gap in gaps)
        first_seconds = first.done * later_seconds / (last.done - first.done)
        return later_seconds + min(node_seconds - (last.time - first.time), first_seconds)

    def measure_loading(self, start: float) -> float | None:
        """Returns how much longer the first step took than the later steps of its sampling, or None without two steps.

        start is the time at which the node began. Reports with another total than the latest one belong to uploads.
        """
        reports = [report for report in self._reports if report.done and report.total == self.latest.total]
        last = next((report for report in reports if report.done == report.total), None)
        if last is None or last is reports[0]:
            return None
        first = reports[0]
        return max(0.0, first.time - start - first.done * (last.time - first.time) / (last.done - first.done))
