# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has the idle children load the models of the open workflow while the user still edits it, or early in its turn."""

from __future__ import annotations

from ...prompts import graph
from ...prompts.plan import NO_JOB, PRELOAD_NODE, Cut, Plan
from ..placement import situations
from ..queued import Queued
from ..state import State
from ..timing import route_times
from ..timing.pace import Loaded
from . import early_loaders, jobs
from .job import Job, Purpose
from .pool import Child

DELAY_SECONDS = 1.5  # A user who scrolls through the files changes them more often.
UNUSED = frozenset({"unused"})  # The Loaded.weights of a model that has made no forward yet.


def follow_preview(state: State, item: Queued | None) -> None:
    """Each GPU gets one attempt for each choice of models."""
    state.preview = item
    if item is not None and item.plan.files != state.edit.files:
        state.edit.files = item.plan.files
        state.edit.since = state.now
        state.edit.tried = set()


def list_due(state: State) -> list[str]:
    """Returns the GPUs that should load the open workflow's models, once DELAY_SECONDS have passed."""
    item = state.preview
    if item is None or not state.is_comfyui_idle or state.is_user_away or not _can_preload(state, item):
        return []
    plan = item.plan
    estimates = route_times.find_estimates(state, route_times.make_subject(state, plan))

    def is_due(gpu: str) -> bool:
        if gpu in state.edit.tried or state.pool.find_loaded(gpu, state.epoch).files == plan.files:
            return False
        estimate = estimates.by_place.get(gpu)
        can_load = not (estimate.copy_seconds or estimate.obstacle) if estimate else gpu in state.pool.local_direct_gpus
        has_own_version = gpu not in state.proofs.versions
        return can_load and has_own_version and state.may_serve(item, gpu) and bool(_cut(state, plan, gpu).targets)

    return [] if estimates.exceeds_ram else list(filter(is_due, state.household.others))


def _can_preload(state: State, item: Queued) -> bool:
    return situations.is_automatic(state, item) and state.is_eligible(item) and not item.plan.remote_files


def _cut(state: State, plan: Plan, gpu: str) -> Cut:
    job = state.find_job(plan, gpu) or NO_JOB
    return early_loaders.make_cut(plan, job, state.proven_loaders, gpu in state.pool.guest_gpus)


def start_due(state: State) -> None:
    """Cancels a child's work for other models, because the user has left those."""
    if state.preview is None or state.now - state.edit.since < DELAY_SECONDS:
        return
    plan = state.preview.plan
    for gpu in list_due(state):
        child = state.pool.find_own(gpu)
        if child is not None and child.is_idle:
            state.edit.tried.add(gpu)
            _start(state, state.preview, child, _cut(state, plan, gpu), "the user has chosen its models")
        elif child is not None and (busy := child.job) is not None and not busy.is_done:
            if busy.purpose in (Purpose.PRELOAD, Purpose.WARM_UP, Purpose.ROWS) and busy.plan.files != plan.files:
                jobs.drop(state, busy, "the user has chosen other models")


def start_for_team(state: State) -> None:
    """Has a team of tokens load the first sampler's model while ComfyUI runs the nodes before that sampler."""
    running = state.running
    team = running.route.team if running and running.is_placed and not running.is_delegated else None
    if running is None or team is None or not team.divides_tokens or running.shared_sampler or running.origins:
        return
    plan = running.item.plan
    for gpu in team.list_gpus():
        child = state.pool.choose_child(gpu)
        is_due = gpu not in running.preloading_partners and state.pool.find_loaded(gpu, state.epoch).files != plan.files
        if child is None or not is_due or not state.may_take(plan, gpu):
            continue
        running.preloading_partners.add(gpu)
        if PRELOAD_NODE in (cut := _cut(state, plan, gpu)).prompt:
            _start(state, running.item, child, cut._replace(targets=[PRELOAD_NODE]), "it will share ComfyUI's steps")


def _start(state: State, item: Queued, child: Child, cut: Cut, reason: str) -> None:
    job = jobs.create(state, item, cut, child.gpu, Purpose.PRELOAD, reason)
    state.tests.append(job)
    child.loaded = Loaded()  # Its cache keeps only the nodes of this job.
    jobs.prepare(state, job, child, {})


def cancel_all(state: State) -> None:
    """Makes Unload Models last until the user chooses other models."""
    state.edit.tried |= set(state.household.others)
    for job in [job for job in state.tests if job.purpose is not Purpose.CHECK]:
        jobs.drop(state, job, "the user has unloaded the models")


def note_loaders(state: State, job: Job) -> None:
    """Records the loaders that a job has run. A worker would have ended that job at a download or a written file."""
    begun = [loaders for sampler, loaders in job.plan.loaders.items() if job.pace.count_done(sampler)]
    nodes = job.list_nodes() if job.has_sampled else [node for loaders in begun for node in loaders]
    loaders = job.own_plan.users_loaders.keys() & job.cut.prompt.keys() & set(nodes)
    state.proven_loaders |= {job.cut.prompt[node]["class_type"] for node in loaders}


def conclude(state: State, job: Job) -> None:
    """A failure starts no backoff, because the prompt's own job will meet it again."""
    failed = job.cut.prompt.get(job.failed_node)
    if failed is not None and failed["class_type"] in state.proven_loaders:
        state.proven_loaders.remove(failed["class_type"])
        if job.failed_node not in _cut(state, job.plan, job.gpu).prompt:  # The other loaders get a second attempt.
            state.edit.tried.discard(job.gpu)
    if _is_complete(job) and not job.error and (child := state.pool.find_own(job.gpu)):
        child.loaded = Loaded(job.plan.files, UNUSED)
        child.loaded_epoch = state.epoch
        state.switch.note_loaded(job.plan, job.gpu)
    jobs.drop(state, job, "it has ended")


def _is_complete(job: Job) -> bool:
    """Returns whether a preload has left no load before the first step, and no diffusion model or copy for later."""
    plan = job.plan
    waiting = job.own_plan.users_loaders.keys() - job.cut.prompt.keys()
    first_samplers = [node for node in plan.prompt if node in plan.loaders][:1]
    needed = set(graph.ancestors(plan.prompt, first_samplers))
    needed.update(node for node in waiting if "MODEL" in plan.classes[node].outputs)
    return not waiting if job.is_guest else waiting.isdisjoint(needed)
