# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides about the data of queued prompts that only ComfyUI can compute, such as texts of a local encoder."""

from __future__ import annotations

from ...prompts import gaps
from ...prompts.plan import Plan
from ..queued import Queued
from ..reasons import Reason
from ..retries.backoffs import Attempt
from ..state import State
from . import choices, outlook, schedule


def list_needed_soon(state: State) -> list[Queued]:
    """Returns the prompts that a GPU could start during the running one, if ComfyUI computed their inputs now."""
    if not any(item.plan.input_sockets for item in state.window) or not state.pool.ready_count:
        return []
    deadline = (1 - schedule.TOLERANCE) * outlook.forecast_first_turn(state)
    planned = outlook.make_schedule(state, needs_inputs=False)
    assigned = [state.window[each.position] for each in planned.assignments]
    items = [state.window[each.position] for each in planned.assignments if each.start_in < deadline]
    idle = state.list_idle()
    for gpu in idle:
        if all(each.gpu != gpu for each in planned.assignments):
            start = choices.choose_other_work(state, gpu, assigned, items, needs_inputs=False)
            items += [start.item] if start and start.item is not state.guess else []
    if not deadline:  # Nothing is measured yet.
        items += list(filter(state.is_eligible, state.window))[: len(idle)]
    computed = set(state.latest.plan.digests.values() if state.latest else ())  # A later prompt may add to these.
    known = computed.union(state.held)
    lacking = ((item, state.list_missing_inputs(item)) for item in items)
    return [item for item, missing in lacking if missing and not item.list_impossible_inputs(missing, known)]


def forget_failing_classes(state: State, plan: Plan) -> None:
    """Lets the workers run the classes of a plan's failed nodes again, because ComfyUI may fail on those nodes too."""
    works = {*plan.digests.values(), *map(gaps.name_need, plan.prompt.values())}
    for scope in (*state.backoffs.list_causes(Attempt.DATA_NODE), *state.backoffs.list_causes(Attempt.GUEST_NODE)):
        if scope.work in works:
            state.backoffs.forget(scope)
            state.outdate_plans()


def give_up(state: State, item: Queued, node: str, reason: str) -> None:
    """Leaves the nodes that need one of a prompt's inputs to ComfyUI, unless that input has arrived."""
    if node not in state.list_missing_inputs(item):
        return
    item.unavailable.add(node)
    item.is_refused = any(item.plan.loaders.keys().isdisjoint(cut.prompt) for cut in state.cut_jobs_with_inputs(item))
    state.records.note_reason(item.id, reason)
    note = Reason.NO_EARLY_INPUT(cause=reason) if item.is_refused else Reason.SOME_EARLY_INPUTS(cause=reason)
    state.notes.report(note)


def give_up_impossible(state: State) -> None:
    """Gives up the inputs that ComfyUI could compute early only by running a node with side effects."""
    if not state.household.others or not any(item.plan.input_sockets for item in state.window):
        return
    known = set(state.latest.plan.digests.values() if state.latest else ()).union(state.held)
    waiting = state.list_waiting()
    for item in state.window:
        if item in waiting and state.is_eligible(item):
            for node, reason in item.list_impossible_inputs(state.list_missing_inputs(item), known):
                give_up(state, item, node, reason)
        known.update(item.plan.digests.values())
