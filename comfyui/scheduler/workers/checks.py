# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the checks of the GPUs' workers while ComfyUI is idle.

A check runs the built-in prompt, or repeats the *reference*, which is a prompt that ComfyUI has computed. A worker with
ComfyUI's own code serves at once, and its repeat is a *spot check*. A guest with another version needs it as a *proof*.

A prompt cancels a check at once. Checks are in State.tests instead of State.jobs, so no prompt waits for them. So are
the jobs of preloads.py and patch_trials.py.
"""

from __future__ import annotations

from ...prompts.plan import Cut, Plan
from .. import events
from ..actions import FailCheck
from ..gpus import GPU
from ..placement import filters
from ..queued import Queued, list_held
from ..reasons import Reason
from ..retries import backoffs, failures, proofs
from ..retries.backoffs import Attempt, Scope
from ..state import State
from . import jobs, patch_trials
from .job import Job, Phase, Purpose, Reference, Teams

SPOT_CHECK_SECONDS = 3600.0  # A PC has this long to copy and load a workflow's files, and to make its first steps.


def list_gpus(state: State) -> tuple[GPU, ...]:
    """Returns the usable GPUs, unless the settings allow no jobs."""
    return state.household.usable if state.settings.uses_other_gpus and state.settings.samples_ahead else ()


def identify(state: State, gpu: GPU) -> proofs.Subject:
    return gpu.identity, state.settings.permissions


def identify_attempt(state: State, gpu: GPU) -> Scope:
    return Scope(Attempt.READINESS, gpu.name, identify(state, gpu))


def is_tested_now(state: State, gpu: str) -> bool:
    return any(job.gpu == gpu for job in state.tests)


def list_unproven(state: State) -> list[GPU]:
    """Returns the GPUs that have yet to pass the built-in prompt. That check must not evict a split model."""
    owned = (gpu for gpu in list_gpus(state) if state.pool.find_worker(gpu.name).owns_gpu)
    unproven = (gpu for gpu in owned if not state.proofs.is_proven(identify(state, gpu)))
    return [gpu for gpu in unproven if _may_test(state, gpu.name)]


def _may_test(state: State, gpu: str) -> bool:
    return state.has_worker(None, gpu) and not state.backoffs.is_suspended(backoffs.identify_work(proofs.PLAN, gpu))


def list_due_built_in(state: State) -> list[GPU]:
    """Returns the GPUs that could start the built-in prompt now."""
    if not state.is_comfyui_idle:
        return []
    idle = [name for name in state.list_idle_others() if not is_tested_now(state, name)]
    unproven = (gpu for gpu in list_unproven(state) if gpu.name in idle)
    return [gpu for gpu in unproven if not state.backoffs.is_suspended(identify_attempt(state, gpu))]


def note_version(state: State, event: events.GuestVersionRead) -> None:
    if event.version is None:
        state.proofs.versions.pop(event.gpu, None)
    else:
        state.proofs.versions[event.gpu] = event.version
        _withdraw_unproven(state, event.gpu)


def note_classes(state: State, event: events.GuestClassesRead) -> None:
    if state.proofs.lacking_classes.get(event.gpu) != event.lacking:
        state.proofs.lacking_classes[event.gpu] = event.lacking
        state.outdate_plans(includes_latest=True)


def _withdraw_unproven(state: State, gpu: str) -> None:
    """Withdraws the jobs that have begun before their worker's code was known, without a backoff."""
    for job in state.list_active_jobs():
        if job.gpu == gpu and job.purpose.is_for_prompt and filters.lacks_only_proof(state, job.plan, gpu):
            jobs.withdraw(state, job, "its guest has another version of ComfyUI")
    state.outbox.tick_soon()


def needs_proof(state: State, plan: Plan) -> bool:
    return any(filters.lacks_only_proof(state, plan, gpu) for gpu in state.household.others)


def has_reference(state: State, plan: Plan, is_complete: bool, teams: Teams = ()) -> bool:
    """Returns whether the kept reference can stand for a prompt."""
    kept = state.proofs.reference
    if kept is None or is_complete and not kept.is_complete:
        return False
    if (teams or kept.teams) and (kept.teams, kept.item.plan.shape) != (teams, plan.shape):
        return False
    return len({(each.version_key, each.structure, each.weights) for each in (kept.item.plan, plan)}) == 1


def keep_reference(state: State, event: events.ReferenceMade) -> None:
    state.proofs.reference = event.reference
    state.proofs.unchecked = frozenset()


def note_unchecked(state: State, unchecked: events.Unchecked | None) -> None:
    """Also frees a complete reference that no GPU needs, because it can hold a decoded video."""
    reference = state.proofs.reference
    if reference is None or unchecked is None or unchecked.reference is not reference:
        return
    if unchecked.ended_checks == state.proofs.ended_checks:
        state.proofs.unchecked = unchecked.gpus
    is_outdated = state.latest is None or reference.item.plan.files != state.latest.plan.files
    is_spent = reference.is_complete and not unchecked.gpus and not needs_proof(state, reference.item.plan)
    if state.is_comfyui_idle and (is_outdated or is_spent):  # An earlier workflow would evict the latest one.
        state.proofs.reference = None


def list_due_proofs(state: State) -> list[str]:
    """Returns the GPUs whose workers should prove their code now. They may take their GPUs from the agents."""
    reference = _find_due_reference(state)
    if reference is None or not reference.is_complete:
        return []
    return [gpu.name for gpu in list_gpus(state) if filters.lacks_only_proof(state, reference.item.plan, gpu.name)]


def list_due_repeats(state: State) -> list[str]:
    """Returns the GPUs that should repeat the reference now. Spot checks run one at a time, to spare RAM."""
    reference = _find_due_reference(state)
    due = list_due_proofs(state)
    if reference is None or due or any(job.reference for job in state.tests):
        return due
    built_in = list_due_built_in(state)  # That prompt would evict the models of a spot check.
    unchecked = (gpu.name for gpu in list_gpus(state) if gpu.name in state.proofs.unchecked and gpu not in built_in)
    return [gpu for gpu in unchecked if not is_tested_now(state, gpu) and state.may_take(reference.item.plan, gpu)][:1]


def _find_due_reference(state: State) -> Reference | None:
    reference = state.proofs.reference
    latest = state.latest
    is_current = reference is not None and latest is not None and reference.item.plan.files == latest.plan.files
    return reference if is_current and _is_all_idle(state) else None


def _is_all_idle(state: State) -> bool:
    return state.is_comfyui_idle and not state.list_active_jobs()


def start_due(state: State) -> None:
    """Starts checks in the idle children."""
    for name in list_due_repeats(state):
        if state.proofs.reference is not None and not is_tested_now(state, name):
            _start_repeat(state, state.proofs.reference, name)
    for gpu in list_due_built_in(state):
        if child := state.pool.choose_child(gpu.name):
            item = Queued("", 0, {}, proofs.PLAN, {})
            job = jobs.create(state, item, Cut({}, [], [], []), gpu.name, Purpose.CHECK, "it has not passed a test yet")
            job.subject = identify(state, gpu)
            state.tests.append(job)
            jobs.prepare(state, job, child, {})


def _start_repeat(state: State, reference: Reference, gpu: str) -> None:
    plan = reference.item.plan
    planned = state.find_job(plan, gpu)
    if planned is None or not state.pool.find_worker(gpu).owns_gpu or (child := state.pool.choose_child(gpu)) is None:
        return
    cut = planned.cut((list_held(plan, planned, state.held) & planned.inputs.keys()).__contains__)
    if cut.missing:
        state.proofs.reference = None
        return
    is_proof = filters.lacks_only_proof(state, plan, gpu)
    if not is_proof:  # The other nodes do not run. They keep their models in the child's cache.
        cut = cut._replace(targets=[node for node in cut.prompt if node in reference.nodes and node not in cut.sent])
    reason = "its code is not proven for this workflow" if is_proof else "it is not checked with this workflow yet"
    job = jobs.create(state, reference.item, cut, gpu, Purpose.CHECK, reason)
    job.reference = reference
    job.is_proof = is_proof
    state.tests.append(job)
    jobs.prepare(state, job, child, state.held)


def postpone(state: State, job: Job, error: str) -> None:
    if job.is_built_in:
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), error)
    elif job.purpose is Purpose.CHECK:
        _end_repeat(state, job, Reason.CHECK_NOT_PREPARED(error=error))
    jobs.drop(state, job, "it could not be prepared")


def may_have_caused_failure(job: Job) -> bool:
    """Returns whether a spot check has failed without a crash. A prompt's job, with whole samplings, may work."""
    is_spot_check = job.reference is not None and not job.is_proof
    return is_spot_check and job.failure is not None and job.failure.stage != failures.PROCESS


def conclude(state: State, job: Job) -> None:
    """Judges a check that has ended. The driver has compared the results of a repeat before."""
    if not job.is_built_in:
        _end_repeat(state, job, job.error and Reason.CHECK_FAILED(error=job.error))
    elif job.phase is Phase.FINISHED:
        state.outbox.log(f"{job.gpu} has passed its test job")
        _prove(state, job.gpu, job.subject)
    else:
        jobs.count_failure(state, job)
        state.backoffs.count(Scope(Attempt.READINESS, job.gpu, job.subject), job.error)
        state.outbox.warn(f"the test job on {job.gpu} has failed: {job.error}")
    jobs.drop(state, job, "it has ended")


def _end_repeat(state: State, job: Job, failure: str) -> None:
    """After a failure, the next prompt that ComfyUI computes allows another attempt at a proof."""
    state.proofs.ended_checks += 1
    state.proofs.unchecked -= {job.gpu}
    if job.is_proof and (failure or filters.lacks_only_proof(state, job.plan, job.gpu)):
        state.proofs.reference = None
    elif failure and job.gpu in state.household.others:
        state.outbox.add(FailCheck(job, failure))


def accept_as_proof(state: State, job: Job) -> None:
    """Lets a job that has computed for a prompt take the place of its GPU's built-in prompt."""
    gpu = state.household.find(job.gpu)
    if gpu is not None and not state.proofs.needs_built_in_check:
        _prove(state, gpu.name, identify(state, gpu))


def _prove(state: State, gpu: str, subject: object) -> None:
    state.proofs.prove(subject)
    state.backoffs.forget(Scope(Attempt.READINESS, gpu, subject))
    state.backoffs.forget(backoffs.identify_work(proofs.PLAN, gpu))


def cancel_unwanted(state: State) -> None:
    """Cancels the tests that are in the way of a prompt, have lost their GPU, or take too long."""
    for job in list(state.tests):
        find_obstacle = _find_preload_obstacle if job.purpose is Purpose.PRELOAD else _find_check_obstacle
        if job.purpose is Purpose.ROWS:
            patch_trials.drop_if_due(state, job)
        elif reason := find_obstacle(state, job):
            jobs.drop(state, job, reason)


def _find_preload_obstacle(state: State, job: Job) -> str:
    if state.running is not None and state.running.item.plan.files not in (job.plan.files, frozenset()):
        return "a prompt needs other models"
    return "its child or its GPU has left" if job.is_done or job.gpu not in state.household.others else ""


def _find_check_obstacle(state: State, job: Job) -> str:
    if not (state.is_comfyui_idle if job.is_built_in else _is_all_idle(state)):
        return "a prompt needs the child"
    if job.is_built_in:
        return "" if any(identify(state, gpu) == job.subject for gpu in list_gpus(state)) else "its GPU has left"
    if job.is_done or all(gpu.name != job.gpu for gpu in list_gpus(state)):
        return "its child or its GPU has left"
    if not job.is_proof and state.now - job.pace.start > SPOT_CHECK_SECONDS:
        _end_repeat(state, job, Reason.CHECK_OVERDUE())
        return "it takes too long"
    return ""
