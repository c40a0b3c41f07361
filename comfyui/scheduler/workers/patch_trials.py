# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets a partner finish the trial of a patch after the sampler's node, and forecasts which prompts begin a trial.

executor/patched_rows.py describes trials. Such a job moves to State.tests, so no prompt waits for it.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from ...prompts import graph
from ...prompts.plan import Plan
from .. import events
from ..retries import backoffs
from ..state import State
from . import jobs
from .job import Job, Purpose

SCHEDULE_INPUTS = ("scheduler", "denoise")  # They change the sigmas, but not Plan.shape.


def note_end(state: State, plan: Plan, sampler: str, event: events.SharingEnded) -> None:
    """Records whether a sampler's model has a patch, and whether its next sampling can be divided."""
    trial = event.trial
    if trial is not None:
        state.routing.patches[_identify_makers(plan, sampler)] = trial.node
    elif event.is_divided and not event.obstacle:  # A setting of those nodes may have switched the patch off.
        state.routing.patches.pop(_identify_makers(plan, sampler), None)
    if trial is not None and trial.is_covered and not trial.last_answer:
        state.routing.tried_samplings[_identify_sampling(plan, sampler)] = True
    else:
        state.routing.tried_samplings.pop(_identify_sampling(plan, sampler), None)


def keep(state: State, job: Job, trial: events.PatchTrial) -> None:
    """Lets a partner's job continue until it has sent its last verdict."""
    job.last_answer = trial.last_answer
    job.completes_trial = trial.is_covered
    state.tests.append(job)
    state.outbox.tick_soon()


def is_running(state: State, gpu: str) -> bool:
    """Returns whether a GPU finishes the trial of a node that has ended."""
    return any(job.gpu == gpu and job.purpose is Purpose.ROWS for job in state.tests)


def drop_if_due(state: State, job: Job) -> None:
    """Drops a kept job that has ended, or that is in the way of a prompt. The next Run tries the missing steps."""
    if job.answer_count >= job.last_answer:
        if job.completes_trial:
            state.routing.tried_samplings[_identify_sampling(job.plan, job.cut.targets[0])] = True
        jobs.drop(state, job, "its trial has ended")
    elif job.is_done or job.gpu not in state.household.others or _is_in_the_way(state, job):
        if job.failure is not None:
            state.backoffs.count(backoffs.identify_partner(job.plan, job.gpu), job.error)
        jobs.drop(state, job, "its trial cannot continue")


def find_untried_patch(state: State, plan: Plan, samplers: Iterable[str]) -> str:
    """Returns the description of a patch's node if each of the samplers is expected to be on trial, or else "".

    A patch is known only after its first sampling in this process.
    """
    node = ""
    for sampler in samplers:
        node = state.routing.patches.get(_identify_makers(plan, sampler), "")
        if not node or _identify_sampling(plan, sampler) in state.routing.tried_samplings:
            return ""
    return node


def _is_in_the_way(state: State, job: Job) -> bool:
    """A prompt that needs the same trial does not cancel it, because quick Runs would otherwise never finish one."""
    running = state.running
    if running is None:
        return state.queue_length > 1
    plan = running.item.plan
    sampler = job.cut.targets[0]
    if state.queue_length or running.is_delegated or running.chosen_gpu or sampler not in plan.model_links:
        return True
    return _identify_sampling(plan, sampler) != _identify_sampling(job.plan, sampler)


def _identify_makers(plan: Plan, sampler: str) -> Hashable:
    """Returns a key for the nodes that make a sampler's model, whatever their settings are."""
    makers = graph.ancestors(plan.prompt, [source for source, _ in plan.model_links[sampler]])
    return tuple((node, plan.prompt[node]["class_type"]) for node in makers)


def _identify_sampling(plan: Plan, sampler: str) -> Hashable:
    """Approximates the key of a proof, which only a running sampling has. It ignores the seed and the texts."""
    inputs = plan.prompt[sampler]["inputs"]
    models = [plan.digests[source] for source, _ in plan.model_links[sampler]]
    return graph.digest([models, plan.shape, [inputs.get(name) for name in SCHEDULE_INPUTS]])
