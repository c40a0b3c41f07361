# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each other GPU to one owner at a time: its worker, which takes jobs, or its agent, which runs split models.

The agent gets a GPU when the running prompt has a split model there. The worker gets it back when a prompt could have a
job there. A worker ends when it loses its GPU, and the agent unloads its models. worker.py has the stages.
"""

from __future__ import annotations

from ...prompts.plan import Mode, find_cluster_node
from ..gpus import GPU
from ..queued import EVERY_GPU, Running
from ..state import State
from ..timing.pace import Loaded
from . import checks, jobs
from .worker import Stage, Trigger, Worker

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


def _change_owner(state: State, worker: Worker) -> None:
    pool = state.pool
    reason = NEEDED if worker.owns_gpu else TAKEN
    for job in [job for job in (*state.list_active_jobs(), *state.tests) if job.gpu == worker.gpu]:
        jobs.drop(state, job, reason)
    if (child := pool.find_own(worker.gpu)) is not None:  # A guest's child stays while the agent owns its GPU.
        child.loaded = Loaded()
    if worker.owns_gpu and _is_awaited(state, worker.gpu) and state.latest is not None:
        state.switch.forget_gpu(state.latest.plan, worker.gpu)
    if worker.owns_gpu:
        pool.end_direct(state.now, worker, NEEDED)
        worker.apply(Trigger.EVICT)
    else:
        worker.apply(Trigger.CLAIM)
    state.outbox.tick_soon()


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
