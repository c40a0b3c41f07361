# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the core's recent events for Save a report, so that a developer can replay them (tests/replay_report.py).

The log consists of segments. Each begins with a copy of the core's state, so it can be replayed without earlier events.
A waiting prompt repeats its question 50 times per second, and a busy worker causes 20 further events. The recent
segments then cover only about a minute, so the log also keeps the segment in which the latest prompt began.
"""

from __future__ import annotations

import collections
import dataclasses
import logging
from collections.abc import Sequence
from typing import NamedTuple

from ...scheduler import actions, events
from ...scheduler.scheduler import Scheduler
from ...scheduler.state import State
from .snapshots import Copier, Copy

log = logging.getLogger("distorch")

SEGMENT_EVENTS = 3000
RECENT_SEGMENTS = 2


class Step(NamedTuple):
    now: float
    event: Copy
    actions: tuple[type, ...] | None  # It is None if the core has raised an error.


@dataclasses.dataclass(eq=False)
class Segment:
    state: Copy
    steps: list[Step]


class EventLog:
    """It passes events to a core. The lock of that core must guard it too."""

    def __init__(self, scheduler: Scheduler, segment_events: int = SEGMENT_EVENTS) -> None:
        self._scheduler = scheduler
        self._segment_events = segment_events
        self._recent: collections.deque[Segment] = collections.deque(maxlen=RECENT_SEGMENTS)
        self._failed: Segment | None = None  # It has the core's first error, and is never evicted.
        self._prompt_start: Segment | None = None  # It has the latest PromptBegan, and the decisions that followed.
        self._copier = Copier()  # That of the latest segment.
        self._is_broken = False  # An event could not be copied, so the log has ended.

    def step(self, now: float, event: events.Event) -> list[actions.Action]:
        """Does what Scheduler.step does."""
        if (copy := self._copy(event)) is None:
            return self._scheduler.step(now, event)
        segment = self._recent[-1]
        if isinstance(event, events.PromptBegan):
            self._prompt_start = segment
        try:
            chosen = self._scheduler.step(now, event)
        except Exception:
            segment.steps.append(Step(now, copy, None))
            self._failed = self._failed or segment
            raise
        segment.steps.append(Step(now, copy, tuple(map(type, chosen))))
        return chosen

    def list_segments(self) -> Sequence[Segment]:
        """Returns the oldest first. Later events do not change the result, so its reader needs no lock."""
        segments = dict.fromkeys(filter(None, [self._failed, self._prompt_start, *self._recent]))
        copies = [Segment(segment.state, list(segment.steps)) for segment in segments if segment.steps]
        return sorted(copies, key=lambda segment: segment.steps[0].now)

    def _copy(self, event: events.Event) -> Copy | None:
        """Returns None if the log omits an event. An error of the log must not end the core's jobs."""
        if self._is_broken:
            return None
        try:
            if self._is_segment_due(event):
                self._begin_segment(self._scheduler.state)
            return self._copier.copy(event)
        except Exception:
            self._is_broken = True
            log.warning("distorch: cannot log the scheduler's events, so a report lacks the later ones", exc_info=True)
            return None

    def _is_segment_due(self, event: events.Event) -> bool:
        """A tick comes from the planning thread, so ComfyUI's own threads rarely copy the state."""
        limit = self._segment_events * (1 if isinstance(event, events.Tick) else 2)
        return not self._recent or len(self._recent[-1].steps) >= limit

    def _begin_segment(self, state: State) -> None:
        self._copier = Copier()
        self._recent.append(Segment(self._copier.copy(state), []))
