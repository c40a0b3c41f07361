# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each other GPU to one owner at a time: a direct child, which is a guest on another PC, or the agent.

State.explain_agent decides which of the two computes a workflow there, so that its images can be repeated. A GPU takes
only the prompts of its present owner. It changes hands when none of those is waiting, because that unloads its models.
worker.py has the stages through which it passes.
"""

from __future__ import annotations

from ....prompts.plan import Mode, Plan, find_cluster_node
from .. import events
from ..actions import Choice, Decision, FreeGPU, ReleaseGuest, UnloadChild
from ..gpus import GPU
from ..placement import situations
from ..placement.routes import Cause
from ..queued import EVERY_GPU, Running
from ..retries import stalls
from ..state import State
from ..timing import route_times
from ..timing.pace import Loaded
from . import jobs, version_jobs
from .pool import Child
from .worker import Stage, Trigger, Worker

SETTLE_SECONDS = 120.0
HANDOVER_SECONDS = 10.0  # The limit of a child's wait for its GPU, because an operator's model is never unloaded.
# A child without models keeps the workspaces of PyTorch's libraries on its GPU, and their kernels in RAM.
MAX_KEPT_GPU_BYTES = 256 << 20
MAX_KEPT_RAM_BYTES = 2 << 30
TAKEN = "a direct child takes its GPU"
NEEDED = "its GPU is needed for other work"


def update(state: State) -> None:
    pool = state.pool
    selectable = [gpu for gpu in state.household.usable if gpu.takes_direct_jobs]
    for gpu in selectable:
        if pool.find_worker(gpu.name).stage is Stage.AGENT:
            pool.workers[gpu.name] = Worker(gpu.name, gpu.accepts_guests)
    direct = {gpu.name for gpu in selectable if _belongs_to_child(state, gpu)}
    for name, worker in sorted(pool.workers.items()):
        if worker.is_direct != (name in direct):
            _change_owner(state, worker)
        elif not worker.is_direct and worker.stage is not Stage.AGENT and not _may_keep_child(state, name):
            _evict(state, worker)
        _end_late_release(state, worker)
    for gpu in selectable:
        if state.latest is not None and state.may_take(state.latest.plan, gpu.name):
            state.switch.follow_owner(state.latest.plan, gpu.name, gpu.name in direct)


def begin_prompt(state: State, running: Running) -> None:
    """A queue is faster with one prompt on each GPU, so a shared image has their children start meanwhile."""
    update(state)
    if running.item.plan.mode is not Mode.SHARED or not situations.is_automatic(state, running.item):
        return
    plan = route_times.unshare(running.item.plan)
    for worker in state.pool.list_workers(Stage.AGENT):
        if state.is_direct(plan, worker.gpu) and _may_keep_child(state, worker.gpu):
            worker.apply(state.now, Trigger.EXPECT_QUEUE)


def hand_over(state: State, wanted: list[GPU]) -> None:
    """Gives GPUs to their children on standby. A job that began beside the agent's models would lack memory."""
    for gpu in state.household.usable:
        worker = state.pool.find_worker(gpu.name)
        if worker.stage is Stage.CLAIMED and gpu in wanted:  # The list of GPUs may be outdated until the next tick.
            worker.apply(state.now, Trigger.NEED_CHILD)
        elif worker.stage is not Stage.HANDOVER:
            continue
        elif not gpu.holds_agents_model or state.now - worker.since >= HANDOVER_SECONDS:
            worker.apply(state.now, Trigger.TAKE)
            continue
        state.outbox.add(FreeGPU(gpu.name, TAKEN))  # The coordinator skips a model until its run has ended.


def confirm_release(state: State, event: events.ChildUnloaded) -> None:
    if child := state.pool.children.get(event.child):
        _confirm(state, state.pool.find_worker(child.gpu), event)


def confirm_guests_release(state: State, event: events.GuestUnloaded) -> None:
    _confirm(state, state.pool.find_worker(event.gpu), event)


def _confirm(state: State, worker: Worker, kept: events.ChildUnloaded | events.GuestUnloaded) -> None:
    """Ignores a local child's report from before a job that it still has, because a further one follows that job."""
    child = state.pool.find_direct(worker.gpu)
    if worker.stage is not Stage.RELEASING or child is not None and child.job is not None:
        return
    if kept.gpu_bytes > MAX_KEPT_GPU_BYTES or kept.ram_bytes > MAX_KEPT_RAM_BYTES:
        state.pool.end_direct(state.now, worker, "it keeps memory without its models")
    else:
        worker.apply(state.now, Trigger.CONFIRM)
    state.outbox.tick_soon()


def decide_wait(state: State, event: events.GPUsAwaited) -> None:
    for worker in state.pool.list_workers(Stage.RELEASING):
        _end_late_release(state, worker)
    if any(_is_awaited(state, worker.gpu) for worker in state.pool.list_workers(Stage.RELEASING)):
        state.outbox.add(Decision(Choice.WAIT, "a child is releasing its models"))
    else:
        state.outbox.add(Decision(Choice.COMPUTE, "no child holds models on its GPUs"))


def _change_owner(state: State, worker: Worker) -> None:
    pool = state.pool
    reason = NEEDED if worker.is_direct else TAKEN
    for job in [job for job in (*state.list_active_jobs(), *state.tests) if job.gpu == worker.gpu]:
        jobs.drop(state, job, reason)
    if (child := pool.find_own(worker.gpu)) is not None:  # The relaying child of another PC's GPU serves both owners.
        child.loaded = Loaded()
    if not worker.is_direct:
        if child is not None and not worker.is_guest:
            pool.stop(state.now, child, reason)
        worker.apply(state.now, Trigger.CLAIM)
    elif not worker.has_child or not _may_keep_child(state, worker.gpu):
        _evict(state, worker)
    elif worker.is_guest and worker.stage is Stage.DIRECT:
        worker.apply(state.now, Trigger.RELEASE)
        state.outbox.add(ReleaseGuest(worker.gpu))
    elif child is not None and child.is_direct and child.has_seen_prompt:
        worker.apply(state.now, Trigger.RELEASE)
        state.outbox.add(UnloadChild(child.id))
    else:
        worker.apply(state.now, Trigger.LEND)
    state.outbox.tick_soon()


def _evict(state: State, worker: Worker) -> None:
    state.pool.end_direct(state.now, worker, NEEDED)
    if worker.stage is not Stage.AGENT:
        worker.apply(state.now, Trigger.EVICT)


def _end_late_release(state: State, worker: Worker) -> None:
    if worker.stage is Stage.RELEASING and stalls.is_release_late(state, worker, _is_awaited(state, worker.gpu)):
        state.pool.end_direct(state.now, worker, "it does not release its models in time")
        state.outbox.tick_soon()


def _may_keep_child(state: State, gpu: str) -> bool:
    """Returns False if a GPU gets no direct jobs, or if the running prompt may need all of its memory."""
    if gpu not in state.household.others or not state.settings.uses_other_gpus:
        return False
    if not state.is_direct(None, gpu) or state.latest and state.explain_direct_backoff(state.latest.plan, gpu):
        return False
    if (running := state.running) is None or not _is_awaited(state, gpu):
        return True
    is_shared_by_choice = running.item.plan.mode is Mode.SHARED and running.route.cause is Cause.CHOICE
    is_large = running.route.cause is Cause.NEED or running.route.is_needed
    return not (is_large or is_shared_by_choice or _is_placed_by_coordinator(running))


def _is_placed_by_coordinator(running: Running) -> bool:
    """Returns whether a prompt may put a model on any GPU, although its route is not all GPUs together."""
    return running.chosen_gpu == EVERY_GPU or bool(find_cluster_node(running.item.prompt))


def _is_awaited(state: State, gpu: str) -> bool:
    """Returns whether the running prompt may compute on a GPU that the agent owns."""
    running = state.running
    if running is None:
        return False
    is_shared = running.item.plan.mode is Mode.SHARED
    return gpu in (running.gpu, running.chosen_gpu) or is_shared or _is_placed_by_coordinator(running)


def _belongs_to_child(state: State, gpu: GPU) -> bool:
    name = gpu.name
    is_direct = state.pool.workers[name].is_direct
    running = state.running
    if running is not None and running.chosen_gpu == name != running.gpu:  # With Running.gpu, the agent computes it.
        return state.is_direct(running.item.plan, name) and not running.chosen_obstacle
    if _is_awaited(state, name):
        return False
    if not state.settings.uses_other_gpus and not (state.latest and state.latest.run_on):
        return False
    child = state.pool.find_own(name)
    if child is not None and child.job is not None and not child.job.is_done:
        return is_direct
    if any(job.gpu == name and job.is_delivering for job in state.list_active_jobs()):
        return is_direct
    if not state.is_direct(None, name):
        return False
    if name in version_jobs.list_due(state):
        return True
    owners = {state.is_direct(plan, name) for plan in _list_next_plans(state, name, child)}
    if owners:
        return is_direct if is_direct in owners else not is_direct
    if state.latest is not None:
        return is_direct
    # Before the first prompt, only a readiness job would run, which must not evict a model.
    return is_direct or not gpu.holds_agents_model


def _list_next_plans(state: State, gpu: str, child: Child | None) -> list[Plan]:
    """Returns the plans of the prompts that have no job yet, and otherwise that of the latest prompt.

    A user may alternate between two workflows, so a single prompt takes no loaded GPU from its owner at once.
    """

    def is_candidate(plan: Plan) -> bool:
        return bool(plan.targets) and state.may_try(plan, gpu)

    items = [*state.list_waiting(), *state.list_open_guess()]
    waiting = [item.plan for item in items if state.is_eligible(item) and not state.has_job(item)]
    has_settled = state.is_comfyui_idle and state.now - state.last_prompt_end >= SETTLE_SECONDS
    is_loaded = child is not None and bool(child.loaded.files)
    latest = [state.latest.plan] if state.latest and (has_settled or not is_loaded) else []
    return list(filter(is_candidate, waiting)) or list(filter(is_candidate, latest))
