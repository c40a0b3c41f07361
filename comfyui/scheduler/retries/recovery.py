# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles an exception in the core or in the driver, so that a bug neither fails a prompt nor stops it."""

from __future__ import annotations

from .. import events
from ..actions import Choice, ComputeInputs, Decision, Placed, Refusal, Reply, RouteChosen, TickAfter, TickSoon
from ..placement import partners, placements
from ..placement.routes import Route
from ..queued import Running
from ..reasons import Reason
from ..state import State
from ..timing.forecast import HERE
from ..timing.pace import Pace
from ..workers import jobs, planning
from .backoffs import Attempt, Scope

REASON = Reason.INTERNAL_ERROR()
DECIDED = (events.TurnReached, events.GPUChosen, events.AnswerMissing, events.RowsMissing)


def recover(state: State, event: events.Event) -> None:
    """Drops all jobs, and answers a question so that ComfyUI computes the prompt.

    The handler may have done any part of its work. A child whose message is lost ends at its usual deadline.
    """
    for action in state.outbox.take():
        if not isinstance(action, (Reply, TickSoon)):  # An immediate tick could repeat the error without end.
            state.outbox.add(action)
    if state.running is not None:
        partners.drop_jobs(state, state.running, REASON)
        state.running.partner_obstacle = REASON
    _follow_turn(state, event)
    state.held = {}
    state.epoch += 1  # The event may have outdated the children's caches.
    for job in [*state.jobs.values(), *state.tests]:
        jobs.drop(state, job, REASON)
        state.backoffs.count(Scope(Attempt.ANY_JOB, job.gpu), REASON)  # The next job may cause the same error.
        if job.is_built_in:
            state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), REASON)
    if state.running is not None and not state.running.is_placed:
        _stop_waiting(state.running)
    state.notes.report(Reason.JOBS_ENDED_BY_BUG(cause=REASON))
    if (reply := _choose_reply(state, event)) is not None:
        state.outbox.add(reply)


def _follow_turn(state: State, event: events.Event) -> None:
    """The later events depend on whether a prompt is running."""
    if isinstance(event, events.PromptBegan):
        state.running = Running(event.item, Pace(state.now), state.now, REASON, event.route)
        state.is_executing = True
        state.turn_changes += 1
    elif isinstance(event, events.PromptEnded):
        state.running = None
        state.turn_changes += 1


def _stop_waiting(running: Running) -> None:
    """A prompt that ComfyUI cannot compute gets a split model on its GPU, which needs no job."""
    running.chosen_obstacle = REASON
    if running.route.gpu and not running.route.is_required:
        running.route = Route(HERE, REASON, warning=Reason.COMFYUI_COMPUTES(cause=REASON))
        running.chosen_gpu = ""


def _choose_reply(state: State, event: events.Event) -> Reply | None:
    if isinstance(event, DECIDED):
        return Decision(Choice.COMPUTE, REASON)
    if isinstance(event, events.RouteAsked):
        return RouteChosen(Route(HERE, REASON, is_required=bool(event.item.plan.remote_files)))
    if isinstance(event, events.PlacementAsked) and (running := state.running) is not None:
        route = running.route
        needs_agent = route.is_required and not running.restart_obstacle
        needed = placements.place_on_agent(running.item.plan, route.gpu, state.household) if needs_agent else None
        return Placed(needed, route)
    if isinstance(event, events.MemoryExhausted):
        return Refusal("")
    if isinstance(event, events.SamplingBegan):
        return ComputeInputs(())
    return TickAfter(planning.QUEUED_SECONDS) if isinstance(event, events.Tick) else None
