# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has the idle children load the models of the open workflow while the user still edits it, or early in its turn."""

from __future__ import annotations

from ...prompts import graph, settings
from ...prompts.plan import PRELOAD_NODE, Cut, JobPlan, Plan, make_stand_in
from ..placement import filters, situations
from ..queued import Queued
from ..state import State
from ..timing import route_times
from ..timing.pace import Loaded
from . import jobs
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
        return can_load and state.may_serve(item, gpu) and not filters.check_partner(state, plan, gpu)

    return [] if estimates.exceeds_ram else list(filter(is_due, state.household.others))


def _can_preload(state: State, item: Queued) -> bool:
    """The user has not pressed Run, so only ComfyUI's own loaders may run, on files that cannot hold code."""
    return situations.is_automatic(state, item) and state.is_eligible(item) and _has_plain_loaders(item.plan)


def _has_plain_loaders(plan: Plan) -> bool:
    loaders = _list_loaders(plan, plan.find_job())
    texts = (text for value in loaders.values() for text in value["inputs"].values() if isinstance(text, str))
    has_only_safetensors = all(text.lower().endswith(".safetensors") for text in texts if "." in text)
    is_plain = all(plan.classes[node].is_builtin and not graph.links(value) for node, value in loaders.items())
    is_unchanged = not any(plan.movable[node].is_wrapped for node in loaders)
    return bool(loaders and plan.loaders) and has_only_safetensors and is_plain and is_unchanged


def start_due(state: State) -> None:
    """Cancels a child's work for other models, because the user has left those."""
    if state.preview is None or state.now - state.edit.since < DELAY_SECONDS:
        return
    plan = state.preview.plan
    for gpu in list_due(state):
        child = state.pool.find_own(gpu)
        if child is not None and child.is_idle:
            state.edit.tried.add(gpu)
            _start(state, state.preview, child, _cut(plan, state.find_job(plan, gpu)), "the user has chosen its models")
        elif child is not None and (busy := child.job) is not None and not busy.is_done:
            if busy.purpose in (Purpose.PRELOAD, Purpose.WARM_UP) and busy.plan.files != plan.files:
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
        if child is None or not is_due or not state.may_take(plan, gpu) or not _has_plain_loaders(plan):
            continue
        running.preloading_partners.add(gpu)
        if PRELOAD_NODE in (cut := _cut(plan, state.find_job(plan, gpu))).prompt:
            _start(state, running.item, child, cut._replace(targets=[PRELOAD_NODE]), "it will share ComfyUI's steps")


def _start(state: State, item: Queued, child: Child, cut: Cut, reason: str) -> None:
    job = jobs.create(state, item, cut, child.gpu, Purpose.PRELOAD, reason)
    state.tests.append(job)
    child.loaded = Loaded()  # Its cache keeps only the nodes of this job.
    jobs.prepare(state, job, child, {})


def cancel_all(state: State) -> None:
    """Makes Unload Models last until the user chooses other models."""
    state.edit.tried |= set(state.household.others)
    for job in [job for job in state.tests if job.purpose is Purpose.PRELOAD]:
        jobs.drop(state, job, "the user has unloaded the models")


def _list_loaders(plan: Plan, job: JobPlan | None) -> graph.Prompt:
    """Returns a job's movable loaders, with the values of their constant inputs instead of links."""
    nodes = (node for node in job.users_loaders if node in plan.movable) if job else ()
    return {node: _resolve_constants(plan.prompt, node) for node in nodes}


def _resolve_constants(prompt: graph.Prompt, node: str) -> graph.Node:
    """Returns a loader with links only to computed values. It omits those that only place memory."""
    inputs = {}
    for name, given in prompt[node]["inputs"].items():
        if (value := graph.read_constant(prompt, node, name)) is not None:
            inputs[name] = value
        elif graph.is_link(given) and not settings.places_memory(name):
            inputs[name] = given
    return make_stand_in(prompt[node]["class_type"], **inputs)


def _cut(plan: Plan, job: JobPlan | None) -> Cut:
    """Runs all loaders, and moves the first sampler's diffusion model to the GPU."""
    prompt = _list_loaders(plan, job)
    for node in sorted(next(iter(plan.loaders.values())) & prompt.keys())[:1]:
        if "MODEL" in (outputs := plan.classes[node].outputs):
            model = [node, outputs.index("MODEL")]
            prompt[PRELOAD_NODE] = make_stand_in(PRELOAD_NODE, model=model, name=plan.movable[node].name)
    return Cut(prompt, list(prompt), [], [])


def conclude(state: State, job: Job) -> None:
    """A failure has no consequence, because the prompt's own job will meet it again."""
    if not job.error and (child := state.pool.find_own(job.gpu)):
        child.loaded = Loaded(job.plan.files, UNUSED)
        child.loaded_epoch = state.epoch
        state.switch.note_loaded(job.plan, job.gpu)
    jobs.drop(state, job, "it has ended")
