# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts the jobs of the running prompt's partners, and decides how long a step waits for them.

ComfyUI divides rows in the same way whether or not the partner's child computes its rows. Tokens need the whole team,
so a step without it is computed whole.
"""

from __future__ import annotations

import dataclasses

from ...prompts import graph
from ...prompts.plan import INPUT_NODE, NO_JOB, PARTNER_NODE, Cut, JobPlan, Plan, make_stand_in
from ...sentences import join_gpus
from .. import events
from ..actions import Choice, Decision
from ..queued import Running, SharedSampler, list_held
from ..reasons import Reason
from ..retries import backoffs, failures, stalls
from ..state import State
from ..timing.forecast import HERE
from ..timing.pace import Loaded
from ..workers import checks, jobs, ownership, patch_trials
from ..workers.job import Purpose
from . import filters, schedule
from .division import Partner, Team

# The first step of a sampler waits for a team of tokens for this fraction of the time that the team would save the
# prompt, and at least for the time that it would save one step.
JOINING_FRACTION = 0.25


def begin(state: State, running: Running, event: events.SharingBegan) -> None:
    running.shared_sampler = SharedSampler(event.node, event.team, state.now)
    start_jobs(state)


def start_jobs(state: State) -> None:
    """Gives a job to each partner that lacks one. Each tick repeats it, so a busy child loads while ComfyUI does."""
    running = state.running
    sampler = running.shared_sampler if running else None
    if running is None or sampler is None or running.partner_obstacle:
        return
    lacking = [partner for partner in sampler.team.partners if partner.gpu not in running.partner_jobs]
    if lacking and not filters.check_team(state, running.item.plan, sampler.team):
        for partner in lacking:
            if not running.partner_obstacle:
                _start_job(state, running, sampler, partner)


def decide_wait(state: State, running: Running, event: events.RowsMissing) -> None:
    gpu = event.partner.gpu
    running.has_divided_steps = True
    sampler = running.shared_sampler = running.shared_sampler or SharedSampler(event.node, event.team, state.now)
    sampler.first_question = min(sampler.first_question, state.now)
    for partner in event.team.partners:
        if not running.partner_obstacle and (obstacle := _find_obstacle(state, running, event, partner)):
            _drop_out(state, running, event.team, partner, obstacle)
    start_jobs(state)
    job = running.partner_jobs.get(gpu)
    if running.partner_obstacle:
        state.outbox.add(Decision(Choice.COMPUTE, running.partner_obstacle))
    elif event.saved_seconds is None and not _should_await_greeting(state, running, sampler, event.partner):
        state.outbox.add(Decision(Choice.COMPUTE, f"{gpu} is not ready yet", job))
    else:
        state.outbox.add(Decision(Choice.WAIT, f"{gpu} computes a part of this step", job))


def _is_required(running: Running, node: str, team: Team) -> bool:
    """Returns whether a picked image would differ without its team."""
    return node in running.wanted and team.decides_result


def _yields_to_trial(state: State, running: Running, sampler: SharedSampler, gpu: str) -> bool:
    """Returns whether a partner first finishes an earlier sampler's trial, while ComfyUI computes without it."""
    needs_partner = sampler.team.divides_tokens or _is_required(running, sampler.node, sampler.team)
    return not needs_partner and patch_trials.is_running(state, gpu)


def _should_await_greeting(state: State, running: Running, sampler: SharedSampler, partner: Partner) -> bool:
    """Returns whether a step waits for a child that has not joined yet.

    An unequal GPU's rows round differently, so they are always awaited. An equal GPU's rows are awaited only if its
    child has the models. A team of tokens loads while ComfyUI does, so its wait begins only when ComfyUI is ready.
    """
    plan = running.item.plan
    route = running.route
    team = sampler.team
    if _yields_to_trial(state, running, sampler, partner.gpu):
        return False
    if _is_required(running, sampler.node, team) or team.decides_result and not team.divides_tokens:
        return True
    if not route.shared_seconds or HERE not in route.times:
        return False
    saved_seconds = route.times[HERE].seconds - route.shared_seconds
    saved_per_step = saved_seconds / max(1, plan.steps)
    if team.divides_tokens:
        return state.now - sampler.first_question < max(saved_per_step, JOINING_FRACTION * saved_seconds)
    if (child := state.pool.find_own(partner.gpu)) is None:
        return False
    is_available = child.job is None or child.job is running.partner_jobs.get(partner.gpu) or child.job.is_done
    has_models = state.pool.find_loaded(partner.gpu, state.epoch) == Loaded.of(plan)
    return is_available and has_models and schedule.is_worth_waiting(saved_per_step, state.now - sampler.began)


def end(state: State, running: Running, event: events.SharingEnded) -> None:
    team = event.team
    suspects = [event.culprit.gpu] if event.culprit else team.list_gpus()
    if event.has_other_model and not state.pool.local_direct_gpus.isdisjoint(suspects):
        state.epoch += 1  # The child may have cached a file that was replaced. A guest finds files by their content.
    state.routing.unequal_partners.update(partner.gpu for partner in team.partners if not partner.is_equal)
    ended = dict(running.partner_jobs)
    for gpu, job in ended.items():
        has_helped = job.pace.done > 1 or team.divides_tokens and gpu in running.list_members()  # One is its greeting.
        if has_helped and not event.obstacle:
            checks.accept_as_proof(state, job)
        if has_helped and not event.obstacle and event.is_divided:
            running.helping_partners.add(gpu)
            if running.shared_sampler is not None:  # A pack's sampler may have no progress bar that names its GPUs.
                running.members.setdefault(running.shared_sampler.node, set()).update((HERE, gpu))
        if team.divides_tokens and not event.obstacle:  # A whole prompt would fill the RAM, and delay the next Run.
            state.switch.note_idle_warm_up(job.plan, gpu)
    if event.obstacle and not running.partner_obstacle:
        _drop_out(state, running, team, event.culprit, event.obstacle)
    if event.whole is not None and not running.partner_obstacle:
        _note_whole(state, running, team, event.whole)
    if event.obstacle and team.divides_tokens and running.list_members() <= {HERE}:
        running.has_divided_steps = False  # All steps are whole, so they time ComfyUI.
    running.chosen_gpu = ""
    if running.shared_sampler is not None:
        patch_trials.note_end(state, running.item.plan, running.shared_sampler.node, event)
    if event.trial is not None and event.trial.last_answer:
        for gpu in list(running.partner_jobs):
            patch_trials.keep(state, running.partner_jobs.pop(gpu), event.trial)
    drop_jobs(state, running, "its sampling has ended")
    for gpu in suspects if event.is_stale else ():
        if gpu in ended:
            jobs.restart_child(state, ended[gpu], f"it is outdated: {event.obstacle}")


def _note_whole(state: State, running: Running, team: Team, whole: events.Whole) -> None:
    """A lasting reason goes before a temporary one, because the user can act on it."""
    running.may_share_later |= whole.is_temporary
    if running.whole_reason and whole.is_temporary:
        return
    running.whole_reason = whole.reason
    gpus = join_gpus(team.list_gpus())
    if running.helping_partners:
        state.notes.report(Reason.SOME_STEPS_WHOLE(gpu=gpus, cause=whole.reason))
    else:
        state.notes.report(Reason.PARTNER_LEFT(gpu=gpus, cause=whole.reason))


def count_unshared_prompt(state: State, running: Running) -> bool:
    """Starts a backoff if a prompt's team has had no part in any sampling, so that the next Run announces none."""
    team = running.route.team
    has_no_part = not running.helping_partners and (bool(running.whole_reason) or not running.has_divided_steps)
    if team is None or running.taken_job is not None or running.may_share_later or not has_no_part:
        return False
    count_failure(state, running.item.plan, team, None, running.whole_reason or Reason.NO_DIVISION())
    return True


def drop_jobs(state: State, running: Running, reason: str) -> None:
    for job in running.partner_jobs.values():
        jobs.drop(state, job, reason)
    running.partner_jobs = {}
    running.shared_sampler = None


def _drop_out(state: State, running: Running, team: Team, culprit: Partner | None, obstacle: str) -> None:
    """Leaves all further steps of the running prompt to ComfyUI. Without a culprit, the cause is the workflow."""
    running.partner_obstacle = obstacle
    running.chosen_gpu = ""
    running.route = dataclasses.replace(running.route, team=None)
    running.local_reason = Reason.PARTNER_LEFT(gpu=join_gpus(team.list_gpus()), cause=obstacle)
    drop_jobs(state, running, obstacle)
    if culprit is not None or not running.helping_partners:  # A small face must not cost the first sampler its team.
        count_failure(state, running.item.plan, team, culprit, obstacle)
    state.notes.report(running.local_reason)
    state.outbox.tick_soon()


def count_failure(state: State, plan: Plan, team: Team, culprit: Partner | None, obstacle: str) -> None:
    """Starts the backoff of one partner, or that of any division of a plan's tokens."""
    if culprit is None and team.divides_tokens:
        state.backoffs.count(backoffs.identify_tokens(plan), failures.Failure(failures.UNSHARED, obstacle, ""))
    else:
        state.backoffs.count(backoffs.identify_partner(plan, (culprit or team.partners[0]).gpu), obstacle)


def _find_obstacle(state: State, running: Running, event: events.RowsMissing, partner: Partner) -> str:
    """Returns a clause on why one of a team's partners cannot continue, or "". Only the awaited one can be late."""
    gpu = partner.gpu
    job = running.partner_jobs.get(gpu)
    if gpu not in state.household.others:
        return state.household.explain_absence(gpu)
    if (job is None or job.is_done) and (rejection := filters.check_partner(state, running.item.plan, gpu)):
        return rejection
    if job is not None and job.is_done:
        return job.error or Reason.JOB_WITHOUT_RESULT()
    if gpu in running.list_awaited_gpus() and state.pool.find_own(gpu) is None and state.shortage:
        return state.shortage
    if gpu != event.partner.gpu or patch_trials.is_running(state, gpu):
        return ""
    began = running.shared_sampler.began if running.shared_sampler else running.began
    has_greeted = job is not None and job.pace.done > 0 and job.pace.last_step >= began
    if not (has_greeted and event.saved_seconds is None) and stalls.should_stop_waiting(state, running, gpu, job):
        return stalls.describe(gpu)
    return "" if _is_worth_waiting(running, event) else Reason.ROWS_TOO_LATE(gpu=gpu)


def _is_worth_waiting(running: Running, event: events.RowsMissing) -> bool:
    """All steps so far count, so that one late answer does not end the sharing."""
    if event.saved_seconds is None or _is_required(running, event.node, event.team):
        return True
    return schedule.is_worth_waiting(event.saved_seconds, event.waited_seconds)


def _start_job(state: State, running: Running, sampler: SharedSampler, partner: Partner) -> None:
    """A partner may cost a queued prompt its job, or the agent its GPU, only if the result depends on that partner."""
    gpu = partner.gpu
    is_replaceable = not sampler.team.decides_result
    child = state.pool.find_own(gpu) if gpu in state.pool.direct_gpus else None
    if child is None:
        if not is_replaceable and gpu not in running.list_awaited_gpus():
            running.chosen_gpu = gpu
            state.shortage = ""  # It may be about another kind of child.
            ownership.update(state)
            state.outbox.tick_soon()
    elif child.is_idle:
        planned = state.find_job(running.item.plan, gpu, shares_steps=True) or NO_JOB
        held = list_held(running.item.plan, planned, state.held)
        cut = _cut(running.item.plan, planned, sampler.node, held) if planned.child_prompt else None
        if cut is None or cut.missing:
            _drop_out(state, running, sampler.team, partner, Reason.NEEDS_LOCAL_DATA())
            return
        running.chosen_gpu = ""
        job = jobs.create(state, running.item, cut, gpu, Purpose.ROWS, "it shares ComfyUI's steps")
        job.divides_tokens = sampler.team.divides_tokens
        running.partner_jobs[gpu] = job
        jobs.prepare(state, job, child, state.held)
    elif (busy := child.job) is not None and not busy.is_done and not _yields_to_trial(state, running, sampler, gpu):
        loads_same_models = busy.purpose is Purpose.PRELOAD and busy.plan.files == running.item.plan.files
        if not loads_same_models and not (is_replaceable and busy.purpose is Purpose.QUEUED):
            jobs.drop(state, busy, "the running prompt needs its GPU")


def _cut(plan: Plan, job: JobPlan, sampler: str, held: set[str]) -> Cut | None:
    """Returns the job that builds one sampler's models, or None. ComfyUI sends each sampling to its PARTNER_NODE.

    The other loaders and patches do not run. They stay in the child's cache, so that a later sampler's LoRA is neither
    read nor merged again.
    """
    if sampler in job.unshareable:
        return None
    held = held - {sampler}
    links = {str(number): list(link) for number, link in enumerate(plan.model_links[sampler])}
    nodes = {**job.child_prompt, sampler: make_stand_in(PARTNER_NODE, **links)}
    needed = graph.ancestors(nodes, [sampler], held.__contains__)
    kept = (node for node in (*job.users_loaders, *_list_patches(plan, job)) if node not in plan.sampled)
    order = graph.ancestors(nodes, [*kept, sampler], held.__contains__)
    prompt = {node: make_stand_in(INPUT_NODE) if node in held else nodes[node] for node in order}
    missing = [node for node in needed if node in job.inputs and node not in held]
    return Cut(prompt, [sampler], [node for node in order if node in held], missing)


def _list_patches(plan: Plan, job: JobPlan) -> set[str]:
    """Returns a job's nodes that return a model, and need no sampling and no data that ComfyUI must send."""
    independent: set[str] = set()
    for node in graph.ancestors(job.child_prompt, job.samplers):
        sources = {source for source, _ in graph.links(job.child_prompt[node]).values()}
        if sources <= independent and node not in job.inputs and node not in job.samplers:
            independent.add(node)
    return independent & {node for node, _ in plan.objects}
