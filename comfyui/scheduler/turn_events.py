# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Handles the events about the running prompt, and answers the questions of ComfyUI's execution thread."""

from __future__ import annotations

from ..prompts import graph
from . import events, recording
from .actions import Choice, ComputeInputs
from .placement import explanations, inputs, partners, reuse, route_events, situations, waiting
from .placement.routes import Cause, Engine, name_place
from .queued import EVERY_GPU, INSTANT_SECONDS, Queued, Running
from .reasons import Reason
from .retries import backoffs, failures, stalls
from .retries.backoffs import Attempt, Scope
from .state import State
from .timing import route_learning
from .timing.forecast import HERE
from .timing.pace import Change, Loaded, Pace
from .workers import checks, jobs, ownership
from .workers.job import Job, Phase, Purpose


def empty_cache(state: State, event: events.CacheEmptied) -> None:
    """Forgets the data that ComfyUI has dropped with its cache. The children do the same, unless prompts need them.

    The first prompt also finds an empty cache, but the children may have loaded its models already.
    """
    state.proofs.reference = None  # Its models may be gone.
    state.held = {}
    state.earlier_results = []
    if not event.is_partial:
        state.own_models = Loaded()
        state.origins.cached.clear()
    state.routing.loaded = {}
    state.backoffs.clear(Attempt.EQUAL_INPUTS)  # A model that a node had changed is loaded again.
    if (state.deferred_free is not None or state.latest is None) and not event.has_replaced_files:
        return
    state.epoch += 1
    for job in list(state.jobs.values()):
        jobs.drop(state, job, "ComfyUI has emptied its cache")


def begin(state: State, event: events.PromptBegan) -> None:
    item = event.item
    state.turn_changes += 1
    state.queue_length = event.queue_length
    state.is_executing = True
    state.notes.begin_prompt()
    state.running = Running(item, Pace(state.now), state.now, explanations.explain_missing_job(state, item))
    state.running.is_new_workflow = state.latest is None or state.latest.plan.kind != item.plan.kind
    if state.latest is not None:
        state.running.is_repetition = item.plan.sampler_digests <= state.latest.plan.sampler_digests
        state.running.expects_cache_hit = state.running.is_repetition and item.plan.sampler_digests <= state.held.keys()
    state.has_seemed_last = state.records.has_waited(item.id) and not event.queue_length
    follows_at_once = state.now - state.last_prompt_end <= INSTANT_SECONDS and not state.records.has_waited(item.id)
    is_alone = not event.queue_length and not state.running.is_new_workflow
    state.is_instant = follows_at_once and is_alone and situations.is_automatic(state, item)
    if not item.plan.is_empty:
        _set_latest(state, item)
    for job in state.list_computing_jobs():
        state.forecast.review_speed(state.now, job.plan, job.gpu, job.pace)
    state.window = [other for other in state.window if other.prompt is not item.prompt]
    reuse.forget_outdated(state, item)
    route_events.begin(state, state.running, event.route)
    checks.cancel_unwanted(state)
    ownership.update(state)
    state.outbox.tick_soon()


def restart(state: State, running: Running, event: events.PromptRestarted) -> None:
    """Gives a prompt a new turn after a lack of memory. Its finished samplers keep their origins."""
    partners.drop_jobs(state, running, "its prompt has run out of memory")
    if running.job is not None:
        jobs.drop(state, running.job, "its prompt has run out of memory")
    state.turn_changes += 1
    is_on_worker = event.route.engine is Engine.COMFYUI
    state.running = Running(
        event.item,
        Pace(state.now),
        running.began,
        running.local_reason,
        event.route,
        has_restarted=True,
        restart_obstacle=route_events.explain_rerun(state, event.item.plan) if is_on_worker else "",
        wanted=running.wanted,
        origins=running.origins,
        sampler_times=running.sampler_times,
        members={node: gpus for node, gpus in running.members.items() if node in running.origins},
    )
    _set_latest(state, event.item)
    state.own_models = Loaded()
    state.notes.report(Reason.RESTARTED_ELSEWHERE(place=name_place(event.route.place)))
    route_events.remember(state, state.running)
    checks.cancel_unwanted(state)
    ownership.update(state)
    state.outbox.tick_soon()


def suspend(state: State, running: Running, event: events.PromptSuspended) -> None:
    running.suspended_since = state.now
    state.suspended[running.item.id] = running
    state.running = None
    state.turn_changes += 1


def resume(state: State, event: events.PromptResumed) -> None:
    if (running := state.suspended.pop(event.id, None)) is None:
        return
    state.running = running
    state.turn_changes += 1
    running.pace.postpone(state.now - running.suspended_since)
    running.began += state.now - running.suspended_since
    if not running.item.plan.is_empty:
        _set_latest(state, running.item)
    ownership.update(state)
    state.outbox.tick_soon()


def _list_unlinked_inputs(item: Queued) -> list[str]:
    """Returns the digests of the nodes that ComfyUI runs for a job, and that depend on no other node."""
    return [item.plan.digests[node] for node in item.plan.input_sockets if not graph.links(item.prompt[node])]


def _set_latest(state: State, item: Queued) -> None:
    before = state.latest
    if (before is None or before.plan.kind != item.plan.kind) and item not in state.window:
        state.backoffs.clear(Attempt.ANY_JOB)
        state.notes.clear()
    if before is None or before.plan.mode is not item.plan.mode:
        state.held = {}
    elif before.list_classes() != item.list_classes():
        # A node of this prompt may patch the code that has computed outputs for the later ones. An upload stays,
        # because it may be readable only once.
        uploads = {digest for each in (item, *state.window) for digest in _list_unlinked_inputs(each)}
        state.held = {digest: held for digest, held in state.held.items() if held.inputs is None or digest in uploads}
    state.latest = item


def decide_turn(state: State, running: Running, event: events.TurnReached) -> None:
    waiting.start_missing_job(state, running)
    decision = waiting.decide_turn(state, running)
    if decision.choice is Choice.COMPUTE:
        running.local_reason = decision.reason
    state.outbox.add(decision)


def place(state: State, running: Running, event: events.TurnPlaced) -> None:
    running.job = event.job
    running.taken_job = event.job
    running.gpu = event.gpu
    running.gpu_loss = ""
    running.is_delegated = event.is_delegated
    running.is_placed = True
    wanted = Loaded.of(running.item.plan)
    if not event.is_delegated:
        change = state.own_models.compare(wanted)
    elif event.job is None:
        change = state.routing.loaded.get(event.gpu, Loaded()).compare(wanted)
    else:
        change = Change.NONE
    running.pace = Pace(state.now, change)
    if not event.is_delegated and not running.item.plan.is_empty:
        state.own_models = wanted
    route_events.note_placement(state, running)
    job = state.jobs.get(running.item.plan.key)
    if job is not None and job is not running.job:
        running.has_declined_job = True
        _continue_if_loading(state, job)
        if not job.is_loading:
            jobs.give_up(state, job, running.local_reason)
    ownership.update(state)
    state.outbox.tick_soon()


def _continue_if_loading(state: State, job: Job) -> None:
    """Lets a job that has made no step by its turn continue as a warm-up, if its GPU probably loads a model."""
    if job.phase is not Phase.STARTING or job.purpose is Purpose.GUESS:
        return
    is_overdue = stalls.has_stalled(state, job)
    needs_timing = job.has_unknown_work and not state.forecast.is_measured(job.plan, job.gpu)  # It may have one step.
    if is_overdue or needs_timing or job.pace.change is Change.FILES:
        job.purpose = Purpose.WARM_UP
    if is_overdue:
        state.switch.forget_warmth(job.plan, job.gpu)


def hold_outputs(state: State, running: Running, event: events.OutputsHeld) -> None:
    if event.are_copies:
        running.copies.update(event.outputs)
        return
    if event.is_of_running:
        running.offered.update(event.outputs)
    state.held = {**state.held, **event.outputs}
    state.outbox.tick_soon()


def begin_sampling(state: State, running: Running, event: events.SamplingBegan) -> None:
    state.outbox.add(ComputeInputs(inputs.list_needed_soon(state)))


def give_up_input(state: State, running: Running, event: events.InputUnavailable) -> None:
    inputs.give_up(state, event.item, event.node, event.reason)


def note_step(state: State, running: Running, event: events.StepMade) -> None:
    plan = running.item.plan
    for name in event.gpus:
        gpu = state.household.look_up(name)
        member = HERE if gpu is None or gpu.is_local and name == gpu.node != gpu.name else gpu.name
        running.members.setdefault(event.sampler, set()).add(member)
    running.pace.record_step(state.now, event.sampler, event.value, event.total, plan.steps_at_once)
    if not running.has_divided_steps:
        state.forecast.record_pace(plan, running.gpu, running.pace)
    if running.pace.done <= (2 if state.window else 1):  # The second step gives a speed. Regular ticks follow.
        state.outbox.tick_soon()


def decide_wait(state: State, running: Running, event: events.AnswerMissing) -> None:
    running.waited_seconds = event.waited_seconds
    state.outbox.add(waiting.decide_wait(state, running))


def note_missed_call(state: State, running: Running, event: events.CallMissed) -> None:
    """Other input tensors count as a failure only the second time in a row, because a file may have been replaced."""
    running.miss_reason = event.reason
    if (job := running.job) is None:
        return
    if not event.has_other_data or state.backoffs.count(_identify_inputs(job), event.reason):
        if job.is_guest:
            jobs.distrust_guest(state, job, event.reason)
        else:
            jobs.fail_direct(state, job, f"of {event.reason}", failures.ADOPTION)
    if event.is_stale:  # Otherwise the jobs of other workflows would miss too.
        jobs.restart_child(state, job, f"it is outdated, because of {event.reason}")


def _identify_inputs(job: Job) -> Scope:
    return Scope(Attempt.EQUAL_INPUTS, work=job.plan.kind)


def abandon_job(state: State, running: Running, event: events.JobAbandoned) -> None:
    job = running.job
    if job is None:
        return
    running.job = None
    if event.is_wrong:
        state.epoch += 1  # The child may have cached a file that was replaced.
        state.backoffs.count(backoffs.identify_prediction(job.plan), Reason.JOB_MISPREDICTED())
        state.notes.report_miss(job, running.miss_reason)
        jobs.drop_kind(state, job.plan.kind, "a job of its workflow has differed from its prompt")
    jobs.give_up(state, job, "its prompt does not wait for it")
    state.outbox.tick_soon()


def note(state: State, event: events.Noted) -> None:
    state.notes.report(event.note)
    if state.running is not None:
        state.running.local_reason = event.note


def end(state: State, running: Running, event: events.PromptEnded) -> None:
    item = running.item
    plan = item.plan
    state.turn_changes += 1
    state.running = None
    state.last_prompt_end = state.now
    state.last_use = state.now
    state.queue_length = len(event.waiting_ids)
    state.has_succeeded = event.is_success and not plan.is_empty
    partners.drop_jobs(state, running, "its prompt has ended")
    _learn_times(state, running, event)
    route_learning.learn(state, running, event)
    if event.is_success:
        reuse.keep(state, running)
    if not event.is_success:
        inputs.forget_failing_classes(state, plan)
    if running.job is not None:
        jobs.drop(state, running.job, "its prompt has ended")
        if event.fallback_reason and not event.has_hits:  # A loader may fail only in ComfyUI.
            state.backoffs.count(backoffs.identify_prediction(plan), event.fallback_reason)
            if state.is_paused(plan):
                jobs.drop_kind(state, plan.kind, "the jobs of its workflow could not be used")
    if event.fallback_reason and not event.has_wrong_job:  # The note about a wrong job names the cause.
        error = event.fallback_reason
        reason = (
            Reason.CONTINUED_IN_COMFYUI(error=error) if running.taken_job else Reason.RESTARTED_IN_COMFYUI(error=error)
        )
        state.notes.report(reason)
    state.records.add(recording.make_record(state, running, event), event.waiting_ids)
    _judge_switch(state, running, event)
    state.outbox.tick_soon()


def _learn_times(state: State, running: Running, event: events.PromptEnded) -> None:
    if not event.is_success or event.fallback_reason:
        return
    plan = running.item.plan
    if running.has_divided_steps:  # ComfyUI has decoded alone. Without that time, an equal GPU's job would seem late.
        state.forecast.record_tail(state.now, plan, HERE, running.pace)
    elif not running.is_delegated or running.gpu:
        state.forecast.record_end(state.now, plan, running.gpu, running.pace)
    elif running.job is not None and event.has_hits:
        state.switch.record_adoption(running.job)
        state.forecast.record_adoption(state.now, plan, state.now - running.pace.start - event.waited_seconds)
        if not running.job.error:
            state.notes.clear()
        state.backoffs.forget(backoffs.identify_prediction(plan))
        state.backoffs.forget(_identify_inputs(running.job))
        if jobs.has_missed(state, plan, running.job.gpu):
            state.backoffs.forget(backoffs.identify_direct(plan, running.job.gpu))


def _judge_switch(state: State, running: Running, event: events.PromptEnded) -> None:
    """Returns a workflow to ComfyUI if the other GPUs have made it slower."""
    item = running.item
    if item.run_on == EVERY_GPU:  # Check with my workflow repeats the prompt on every GPU.
        return
    is_for_speed = running.route.cause is Cause.SPEED
    if event.delegated_times and event.is_success and event.is_substituted and not item.run_on and is_for_speed:
        state.switch.record_times(item.plan, *event.delegated_times)
    if not event.waiting_ids and state.switch.end_queue():
        state.outdate_plans()
