# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each other GPU to one owner at a time: its worker, which takes jobs, or its agent, which runs split models.

The agent gets a GPU when the running prompt has a split model there. The worker gets it back when a prompt could have a
job there. Each change unloads the previous owner's models.
worker.py has the stages through which it passes.
"""

from __future__ import annotations

from ...prompts.plan import Mode, find_cluster_node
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
from . import checks, jobs
from .worker import Stage, Trigger, Worker

HANDOVER_SECONDS = 10.0  # The limit of a child's wait for its GPU, because an operator's model is never unloaded.
# A child without models keeps the workspaces of PyTorch's libraries on its GPU, and their kernels in RAM.
MAX_KEPT_GPU_BYTES = 256 << 20
MAX_KEPT_RAM_BYTES = 2 << 30
TAKEN = "a worker takes its GPU"
NEEDED = "its GPU is needed for other work"


def update(state: State) -> None:
    pool = state.pool
    selectable = [gpu for gpu in state.household.usable if gpu.takes_direct_jobs]
    for gpu in selectable:
        if pool.find_worker(gpu.name).stage is Stage.AGENT:
            pool.workers[gpu.name] = Worker(gpu.name, gpu.accepts_guests)
    direct = {gpu.name for gpu in selectable if _belongs_to_child(state, gpu)}
    for name, worker in sorted(pool.workers.items()):
        if worker.owns_gpu != (name in direct):
            _change_owner(state, worker)
        elif not worker.owns_gpu and worker.stage is not Stage.AGENT and not _may_keep_child(state, name):
            _evict(state, worker)
        _end_late_release(state, worker)


def begin_prompt(state: State, running: Running) -> None:
    """A queue is faster with one prompt on each GPU, so a shared image has their children start meanwhile."""
    update(state)
    if running.item.plan.mode is not Mode.SHARED or not situations.is_automatic(state, running.item):
        return
    plan = route_times.unshare(running.item.plan)
    for worker in state.pool.list_workers(Stage.AGENT):
        if state.has_worker(plan, worker.gpu) and _may_keep_child(state, worker.gpu):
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
    reason = NEEDED if worker.owns_gpu else TAKEN
    for job in [job for job in (*state.list_active_jobs(), *state.tests) if job.gpu == worker.gpu]:
        jobs.drop(state, job, reason)
    if (child := pool.find_own(worker.gpu)) is not None:  # A guest's child stays while the agent owns its GPU.
        child.loaded = Loaded()
    if worker.owns_gpu and _is_awaited(state, worker.gpu) and state.latest is not None:
        state.switch.forget_gpu(state.latest.plan, worker.gpu)
    if not worker.owns_gpu:
        worker.apply(state.now, Trigger.CLAIM)
    elif not worker.has_child or not _may_keep_child(state, worker.gpu):
        _evict(state, worker)
    elif worker.is_guest and worker.stage is Stage.DIRECT:
        worker.apply(state.now, Trigger.RELEASE)
        state.outbox.add(ReleaseGuest(worker.gpu))
    elif child is not None and not child.is_for_guest and child.has_seen_prompt:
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
    """Returns False if a GPU has no worker, or if the running prompt may need all of its memory."""
    if gpu not in state.household.others or not state.settings.uses_other_gpus:
        return False
    if not state.has_worker(None, gpu) or state.latest and state.explain_direct_backoff(state.latest.plan, gpu):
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
    owns_gpu = state.pool.workers[name].owns_gpu
    running = state.running
    if running is not None and running.chosen_gpu == name != running.gpu:  # With Running.gpu, it has a split model.
        return state.has_worker(running.item.plan, name) and not running.chosen_obstacle
    if _is_awaited(state, name):
        return False
    if not state.settings.uses_other_gpus and not (state.latest and state.latest.run_on):
        return False
    child = state.pool.find_own(name)
    if child is not None and child.job is not None and not child.job.is_done:
        return owns_gpu
    if any(job.gpu == name and job.is_delivering for job in state.list_active_jobs()):
        return owns_gpu
    if not state.has_worker(None, name):
        return False
    if owns_gpu or name in checks.list_due_proofs(state):
        return True
    if state.latest is None:  # Only the built-in prompt would run, which must not evict a model.
        return not gpu.holds_agents_model
    items = [*state.list_waiting(), *state.list_open_guess()]
    plans = [item.plan for item in items if state.is_eligible(item) and not state.has_job(item)]
    if state.find_home(state.latest) != name or state.is_eligible(state.latest):  # Otherwise its split model stays.
        plans.append(state.latest.plan)
    return any(state.may_try(plan, name) for plan in plans)
