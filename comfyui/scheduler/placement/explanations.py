# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the reason why a prompt has run at its place, and why the other GPUs have no job."""

from __future__ import annotations

from collections.abc import Sequence

from ...prompts.plan import Mode, Plan
from ...sentences import join_gpus
from .. import options, records
from ..events import PromptEnded
from ..queued import EVERY_GPU, Queued, Running
from ..reasons import Reason
from ..retries import backoffs
from ..state import State
from ..timing.forecast import HERE
from ..workers.job import Purpose
from . import filters, pins

JOB_REASONS = {Purpose.GUESS: Reason.PREPARED, Purpose.CHOSEN: Reason.CHOSEN_GPU}


def explain_missing_job(state: State, item: Queued) -> str:
    """Returns why no other GPU has a job for the prompt that is about to begin."""
    plan = item.plan
    if plan.is_empty and not state.settings.uses_other_gpus and not item.run_on:
        return Reason.SWITCH_OFF()
    if reason := filters.check_workflow(state, plan) or state.records.find_reason(item.id):
        return reason
    if not state.records.has_waited(item.id):
        return Reason.WAS_IDLE()
    if rejection := filters.check_early_start(state, item):
        return rejection
    if loading := next((job for job in state.jobs.values() if job.is_loading), None):
        return Reason.WAS_LOADING(gpu=loading.gpu)
    if state.jobs:
        return Reason.WERE_BUSY()
    if state.latest is None:
        return Reason.FIRST_PROMPT()
    return find_idle_reason(state, state.latest.plan, [item])  # The tab had this during the previous prompt.


def explain_result(running: Running, end: PromptEnded) -> tuple[str, str]:
    """Returns the place where a finished prompt was sampled, and the reason."""
    plan = running.item.plan
    job = running.taken_job
    route = running.route
    if end.fallback_reason:
        error = end.fallback_reason
        return records.COMFYUI, Reason.LEFT_JOB(error=error) if job else Reason.RESTARTED(error=error)
    if plan.loaders and not end.has_run_sampler and end.is_success:
        return records.COMFYUI, Reason.NO_SAMPLING()
    if job is not None and (end.has_hits or not end.is_success):
        reason = route.reason if job.purpose is Purpose.ROUTED else JOB_REASONS.get(job.purpose, Reason.SAMPLED_AHEAD)()
        return job.gpu, reason if running.job else Reason.PARTLY_USED(cause=reason)
    if running.gpu:
        return running.gpu, route.reason if route.gpu else Reason.CHOSEN_GPU()
    if running.chosen_gpu not in ("", EVERY_GPU) and route.team is None and not end.is_success:
        return running.chosen_gpu, route.reason if route.gpu else Reason.CHOSEN_GPU()  # It has waited for that GPU.
    if plan.mode is Mode.SHARED and end.is_substituted:
        return records.CLUSTER, route.reason
    if plan.mode is Mode.EXPLICIT and plan.loaders:
        return records.CLUSTER, Reason.EXPLICIT_LOADER()
    if running.helping_partners and not running.partner_obstacle:
        gpus = sorted(running.helping_partners)
        return records.COMFYUI, Reason.SHARED_STEPS(gpus=join_gpus(gpus), verb="have" if gpus[1:] else "has")
    if route.team is not None and not end.is_success:
        return records.COMFYUI, route.reason
    if route.team is not None:
        gpu = join_gpus(route.team.list_gpus())
        cause = Reason.MUST_LOAD(place=gpu) if running.has_divided_steps else Reason.NO_DIVISION()
        return records.COMFYUI, Reason.PARTNER_LEFT(gpu=gpu, cause=running.whole_reason or cause)
    return records.COMFYUI, running.local_reason


def _find_blocking_failure(state: State, plan: Plan) -> str:
    if (failure := state.backoffs.find_cause(backoffs.CHILD)) is not None and not state.pool.ready_count:
        return failure.summary
    by_gpu = [state.backoffs.find_cause(backoffs.identify_work(plan, gpu)) for gpu in state.household.others]
    return by_gpu[0].summary if by_gpu and by_gpu[0] and all(by_gpu) else ""


def _explain_choice(state: State, plan: Plan) -> str:
    if plan.mode is Mode.EXPLICIT:
        return Reason.EXPLICIT_LOADER() if plan.loaders else Reason.SWITCH_OFF()
    if pins.find_choice(state.settings, plan) == options.THIS_GPU:
        return Reason.THIS_GPU_ONLY()
    if plan.mode is Mode.SHARED:
        return Reason.ALL_SHARE_IMAGES()
    return str(plan.split) if state.lacks_taker(plan) else filters.check_workers(state, plan) or ""


def find_idle_reason(state: State, plan: Plan, window: Sequence[Queued] | None = None) -> str:
    """Returns a clause about why the other GPUs get no job while a plan runs. window replaces State.window."""
    window = state.window if window is None else window
    others = state.household.others
    absent = next((gpu for gpu in state.household.gpus if gpu.absence), None)
    checks = (  # The first one that applies counts.
        not state.settings.samples_ahead and Reason.EARLY_START_OFF(),
        _explain_choice(state, plan),
        state.switch.has_returned(plan) and Reason.WAS_SLOWER(),
        _find_blocking_failure(state, plan),
        state.is_paused(plan) and Reason.MISPREDICTED(),
        not window and Reason.NEXT_HAS_NO_JOB(),
        all(item.plan.sampler_digests <= plan.sampler_digests for item in window) and Reason.SAME_SAMPLERS(),
        not others and absent and Reason.LEFT_OUT(gpu=absent.name, absence=absent.absence),
        not others and Reason.NO_SECOND_GPU(),
        not state.pool.ready_count and (state.shortage or Reason.CHILD_STARTS()),
        not any(map(state.has_inputs, window)) and Reason.TEXTS_PENDING(),
        not state.forecast.seconds(plan, HERE) and Reason.BEING_TIMED(),
        state.has_slow_adoption(plan) and Reason.SLOW_ADOPTION(),
    )
    return next((reason for reason in checks if reason), Reason.SOONER_HERE())


def explain_unused_pcs(state: State, plan: Plan, pcs: Sequence[str]) -> str:
    """Returns a clause on why no guest on the only PCs with a file computes the running prompt."""
    gpu = next(filter(None, map(state.household.resolve, pcs)), None)
    if gpu is None:
        return state.household.explain_absence(pcs[0])
    failure = state.backoffs.find_cause(backoffs.identify_direct(plan, gpu.name))
    reason = state.explain_no_worker(plan, gpu.name) or (failure.text if failure else "")
    return reason or (state.running.local_reason if state.running else "") or Reason.JOB_WITHOUT_RESULT()
