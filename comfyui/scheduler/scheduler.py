# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The entry point of the core."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from . import cluster_events, events, queue_events, recording, turn_events
from .actions import Action
from .placement import chosen, partners, placements, route_events
from .queued import Running
from .retries import recovery
from .state import State
from .timing import route_learning
from .workers import checks, child_events, lifetimes, planning

HANDLERS: dict[type[events.Event], Callable[[State, Any], None]] = {
    events.SettingsRead: queue_events.configure,
    events.QueueRead: queue_events.read_queue,
    events.FilesChanged: queue_events.replan,
    events.RetryRequested: queue_events.retry,
    events.UserPresent: lifetimes.note_presence,
    events.FreeRequested: queue_events.free,
    events.TimesRead: queue_events.restore_times,
    events.QueueAnnounced: route_events.announce_queue,
    events.OriginsRead: route_events.restore_origins,
    events.EstimatesRead: route_events.read_estimates,
    events.ClusterRead: cluster_events.read_cluster,
    events.ExclusionsRead: cluster_events.read_exclusions,
    events.DriverFailed: recovery.recover,
    events.Tick: planning.plan,
    events.ChildImporting: child_events.note_import,
    events.ChildReady: child_events.note_ready,
    events.ChildStartFailed: child_events.note_failed_start,
    events.ChildExited: child_events.note_exit,
    events.GuestRefused: child_events.refuse_guests,
    events.GuestVersionRead: checks.note_version,
    events.GuestClassesRead: checks.note_classes,
    events.ReferenceMade: checks.keep_reference,
    events.GuestClosed: child_events.note_closed_guest,
    events.JobPrepared: child_events.send_job,
    events.JobNotPrepared: child_events.refuse_job,
    events.JobActive: child_events.note_activity,
    events.JobStepped: child_events.note_step,
    events.AnswerReceived: child_events.note_answer,
    events.ResultDiscarded: child_events.note_discarded_result,
    events.JobComputed: child_events.note_computed,
    events.JobEnded: child_events.note_end,
    events.CacheEmptied: turn_events.empty_cache,
    events.RouteAsked: route_events.choose,
    events.PromptBegan: turn_events.begin,
    events.PromptResumed: turn_events.resume,
    events.RAMNeeded: lifetimes.yield_sole_copy,
    events.Noted: turn_events.note,
}
# These events are ignored unless a prompt is running.
TURN_HANDLERS: dict[type[events.Event], Callable[[State, Running, Any], None]] = {
    events.TurnReached: turn_events.decide_turn,
    events.GPUChosen: chosen.decide,
    events.PlacementAsked: placements.decide,
    events.TurnPlaced: turn_events.place,
    events.OutputsHeld: turn_events.hold_outputs,
    events.SamplingBegan: turn_events.begin_sampling,
    events.InputUnavailable: turn_events.give_up_input,
    events.StepMade: turn_events.note_step,
    events.SharingBegan: partners.begin,
    events.RowsMissing: partners.decide_wait,
    events.SharingEnded: partners.end,
    events.SamplingEnded: route_learning.note_sampling,
    events.SamplerTimed: recording.note_time,
    events.MemoryExhausted: route_events.choose_after_exhaustion,
    events.PromptRestarted: turn_events.restart,
    events.ForwardsCounted: route_learning.record_forwards,
    events.AnswerMissing: turn_events.decide_wait,
    events.CallMissed: turn_events.note_missed_call,
    events.JobAbandoned: turn_events.abandon_job,
    events.PromptSuspended: turn_events.suspend,
    events.PromptEnded: turn_events.end,
}


class Scheduler:
    """Equal events at equal times give equal actions. One thread at a time may use it."""

    def __init__(self) -> None:
        self.state = State()

    def step(self, now: float, event: events.Event) -> list[Action]:
        """If it raises an error, the caller must call recover."""
        state = self.state
        state.now = now
        if type(event) not in TURN_HANDLERS:
            HANDLERS[type(event)](state, event)
        elif state.running is not None:
            TURN_HANDLERS[type(event)](state, state.running, event)
        return state.outbox.take()

    def recover(self, event: events.Event) -> list[Action]:
        """Returns the actions for an event whose step has raised an error, with the reply if it is a question."""
        recovery.recover(self.state, event)
        return self.state.outbox.take()
