# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides why a GPU is refused a prompt. Each filter returns a typed reason, or None if it has no objection.

A job runs only on a *worker*: a child in ComfyUI's PC, or a guest in another PC. An agent computes only a split
model. A *backend* is either of them. Household.usable has left out the absent and the excluded GPUs before.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...prompts.plan import JobPlan, Mode, Plan, SplitPlan, WorkerKind
from ...prompts.refusals import Refusal
from ..queued import Queued
from ..reasons import Clause, Reason
from ..retries import backoffs
from ..timing.estimates import Estimates
from ..timing.forecast import HERE
from .division import Team
from .routes import Engine, Option, name_place

if TYPE_CHECKING:
    from ..gpus import GPU
    from ..state import State


# The following functions state which workflows each backend accepts.


def _check_job(state: State, plan: Plan, gpu: GPU) -> Clause | None:
    if plan.mode is Mode.SHARED:
        return Reason.ALL_SHARE_IMAGES()
    pc = gpu.node if gpu.accepts_guests else ""
    for file in plan.missing_files:
        if pc not in file.pcs:
            return Reason.REMOTE_FILE(name=file.name, pcs=" and ".join(file.pcs))
    job = plan.read_job(state.choose_worker(plan, gpu.name), gpu.name)
    return Reason.REFUSED(refusal=job) if isinstance(job, Refusal) else None


def check_split(plan: Plan) -> Clause | None:
    return Reason.REFUSED(refusal=plan.split) if isinstance(plan.split, Refusal) else None


def check_workflow(state: State, plan: Plan) -> Clause | None:
    """Filters a workflow that no backend of any GPU accepts."""
    if plan.mode is Mode.EXPLICIT and plan.loaders:
        return Reason.EXPLICIT_LOADER()
    if not plan.can_move:
        return Reason.REFUSED(refusal=plan.refusal) if plan.refusal else Reason.NO_LOADER()
    return check_split(plan) if state.lacks_taker(plan) else None


# The following functions apply the user's choices.


def check_early_start(state: State, item: Queued) -> Clause | None:
    """Filters the jobs of a queued prompt on all GPUs. Run on is followed only at the prompt's turn."""
    plan = item.plan
    if item.run_on:
        return Reason.RUNS_ON_CHOSEN_GPU()
    if rejection := check_workflow(state, plan) or check_workers(state, plan):
        return rejection
    if item.is_refused:
        return Reason.JOB_WITHOUT_RESULT()
    if state.is_paused(plan):
        return Reason.MISPREDICTED()
    if state.switch.has_returned(plan):
        return Reason.WAS_SLOWER()
    pin = state.find_pin(item).pin
    return None if pin is None or state.follows_pin(pin, plan, pin.place) else Reason.PINNED_TO_TURN()


def check_prompt(state: State, item: Queued, gpu: str) -> Clause | None:
    """Filters a job that would start now, also by the menu and by the origin of a picked image."""
    pin = state.find_pin(item).pin
    if pin is not None and pin.place != gpu:
        return Reason.PINNED_ELSEWHERE(place=gpu)
    return check_owner(state, item.plan, gpu)


# The following functions filter the GPUs.


def check_workers(state: State, plan: Plan) -> Clause | None:
    """Filters a workflow if there are other GPUs, and none has a worker for it. It names the first one's cause."""
    first = None
    for gpu in state.household.others:
        if (rejection := check_child(state, plan, gpu)) is None:
            return None
        first = first or Reason.NO_WORKER(gpu=gpu, cause=rejection)
    return first


def check_child(state: State, plan: Plan | None, gpu: str) -> Clause | None:
    """Filters a GPU's worker. A plan of None stands for any workflow."""
    return _check_capability(state, plan, gpu) or (None if plan is None else _check_version(state, plan, gpu))


def lacks_only_proof(state: State, plan: Plan, gpu: str) -> bool:
    """Returns whether nothing but its version of ComfyUI keeps a worker from a plan."""
    return bool(_check_version(state, plan, gpu)) and not _check_capability(state, plan, gpu)


def _check_capability(state: State, plan: Plan | None, gpu: str) -> Clause | None:
    listed = state.household.find(gpu)
    if listed is None:
        return Reason.NOT_LISTED()
    if not listed.takes_direct_jobs:
        return Reason.NO_CHILD(inventory=listed.direct_obstacle)
    if not state.settings.samples_ahead:
        return Reason.SAMPLING_AHEAD_OFF()
    if not state.settings.allows_direct_jobs:
        return Reason.DIRECT_JOBS_OFF()
    if plan is not None and (rejection := _check_job(state, plan, listed)):
        return rejection
    failure = state.explain_direct_backoff(plan, gpu)
    return Reason.FAILED_DIRECT_JOBS(failure=failure) if failure else None


def _check_version(state: State, plan: Plan, name: str) -> Clause | None:
    """Filters a guest that has yet to prove its version of ComfyUI. One that cannot prove it fails its job instead."""
    gpu = state.household.find(name)
    version = state.proofs.versions.get(name)
    if gpu is None or version is None or plan.missing_files:
        return None
    if version.has_proven(plan.version_key, gpu.rounds_like_own):
        return None
    can_prove = plan.version_key and plan.jobs[gpu.worker_kind] is plan.jobs[WorkerKind.CONSENTING]
    return Reason.UNPROVEN_VERSION(version=version.number) if can_prove else None


def check_backends(state: State, plan: Plan, place: str) -> Clause | None:
    """Filters a place where neither a split model nor a worker can compute a workflow."""
    is_claimed = (listed := state.household.find(place)) is not None and listed.is_claimed
    rejection = check_split(plan) or (Reason.SHARED_WITH_COMFYUI(place=place) if is_claimed else None)
    return rejection if rejection and check_child(state, plan, place) else None


def check_gpu(state: State, plan: Plan, gpu: str) -> Clause | None:
    """Filters the jobs of a workflow, whichever owner the GPU has now."""
    return check_child(state, plan, gpu) or _check_failures(state, plan, gpu)


def _check_failures(state: State, plan: Plan, gpu: str) -> Clause | None:
    has_failed = state.backoffs.is_suspended(backoffs.identify_work(plan, gpu))
    return Reason.FAILED_JOBS(place=name_place(gpu)) if has_failed else None


def check_partner(state: State, plan: Plan, gpu: str) -> Clause | None:
    """Filters the GPUs that could share ComfyUI's steps. One sampler whose models they can build suffices."""
    if rejection := check_gpu(state, plan, gpu):
        return rejection
    for name, pcs in plan.remote_files.items():
        return Reason.REMOTE_FILE(name=name, pcs=" and ".join(pcs))
    if gpu in state.proofs.versions:  # A proof covers only whole jobs.
        return Reason.OTHER_VERSION()
    rejections = [check_sampler(state, plan, gpu, node) for node in plan.loaders]
    return None if None in rejections else next(iter(rejections), Reason.NO_LOADER())


def check_sampler(state: State, plan: Plan, gpu: str, sampler: str) -> Clause | None:
    """Filters a partner that cannot build the models of one sampler."""
    job = plan.read_job(state.choose_worker(plan, gpu, shares_steps=True), gpu)
    refusal = job.unshareable.get(sampler) if isinstance(job, JobPlan) else job
    return Reason.REFUSED(refusal=refusal) if refusal else None


def check_team(state: State, plan: Plan, team: Team) -> str:
    """Returns a clause on why one of a team's GPUs cannot share a plan's steps, or ""."""
    return next(filter(None, (explain_unusable_partner(state, plan, gpu) for gpu in team.list_gpus())), "")


def explain_unusable_partner(state: State, plan: Plan, gpu: str) -> str:
    if gpu not in state.household.others:
        return state.household.explain_absence(gpu)
    return check_partner(state, plan, gpu) or ""


def check_new_partner(state: State, plan: Plan, gpu: str, option: Option) -> Clause | None:
    """Filters the partners of a sampling that has no origin yet."""
    if rejection := check_partner(state, plan, gpu) or option.obstacle:
        return rejection
    if option.engine is not Engine.COMFYUI:
        return Reason.EXCEEDS_RAM()
    listed = state.household.find(gpu)
    is_like_own = listed is not None and listed.equals_own and not listed.accepts_guests
    if option.timing is None and not is_like_own:  # An equal GPU in this PC has ComfyUI's files and speed.
        return Reason.NO_ESTIMATES()
    if option.timing is not None and option.timing.copy_seconds:
        return Reason.MUST_COPY(place=gpu)
    if failure := state.backoffs.explain(backoffs.identify_partner(plan, gpu)):
        return Reason.FAILED_ROUTE(place=gpu, failure=failure)
    if state.is_paused(plan):
        return Reason.MISPREDICTED()
    return Reason.WAS_SLOWER() if state.switch.has_returned(plan) else None


def explain_no_partner(state: State, plan: Plan) -> str:
    """Returns a clause on the node that keeps all other GPUs from sharing a plan's steps, or ""."""
    clauses = []
    for gpu in state.household.others:
        if check_partner(state, plan, gpu) is None:
            return ""
        causes = [check_sampler(state, plan, gpu, node) for node in plan.loaders]
        if causes and all(causes):
            clauses.append(Reason.NO_PARTNER(gpu=gpu, cause=causes[0]))
    return next(iter(clauses), "")


def check_owner(state: State, plan: Plan, gpu: str) -> Clause | None:
    """Filters a job that would start now."""
    has_other_owner = not state.pool.find_worker(gpu).owns_gpu
    return check_gpu(state, plan, gpu) or (Reason.OTHER_OWNER(place=gpu) if has_other_owner else None)


def check_fit(state: State, plan: Plan, place: str, estimates: Estimates) -> Clause | None:
    """Filters the routes that cannot work. A measurement proves that a prompt fits."""
    if place != HERE and (rejection := check_backends(state, plan, place)):
        return rejection
    estimate = estimates.by_place.get(place)
    if estimate is None or not estimate.obstacle or state.forecast.has_run_at(plan, place):
        return None
    return Reason.TOO_LARGE(place=name_place(place), cause=estimate.obstacle)


def explain_agent(state: State, plan: Plan, gpu: str) -> Clause:
    """Returns why a route to a GPU has a split model instead of a job."""
    return check_child(state, plan, gpu) or Reason.EXCEEDS_RAM()


def check_move(state: State, plan: Plan, place: str, engine: Engine) -> Clause | None:
    """Filters the routes that are not worth a try if ComfyUI can compute the prompt."""
    if state.switch.has_returned(plan):
        return Reason.WAS_SLOWER()
    job = state.find_job(plan, place) if engine is Engine.COMFYUI else None
    if rejection := _check_all_samplers(plan, job):
        return rejection
    if failure := state.backoffs.explain(backoffs.identify_route(plan, place)):
        return Reason.FAILED_ROUTE(place=name_place(place), failure=failure)
    if state.is_paused(plan):
        return Reason.MISPREDICTED()
    if rejection := check_backends(state, plan, place) or _check_failures(state, plan, place):
        return rejection
    if engine is not Engine.COMFYUI:  # The kernels and formulas of agents are not ComfyUI's.
        return Reason.ONLY_AGENT(place=name_place(place), cause=explain_agent(state, plan, place))
    inputs = job.inputs if job else ()
    return None if all(plan.classes[node].is_pure for node in inputs) else Reason.NEEDS_LOCAL_DATA()


def _check_all_samplers(plan: Plan, job: JobPlan | None) -> Clause | None:
    """Filters a job, or else the split model, if it leaves a sampler to ComfyUI."""
    if job is not None:
        refusal = None if job.samplers == plan.samplers else job.left_out
    else:
        refusal = plan.split.left_out if isinstance(plan.split, SplitPlan) else plan.refusal
    return Reason.REFUSED(refusal=refusal) if refusal else None
