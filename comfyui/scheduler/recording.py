# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes the record of the running prompt: which GPUs have computed each sampler, and how long they took."""

from __future__ import annotations

from . import events
from .placement import explanations, origins
from .placement.origins import Origin
from .placement.routes import Engine, name_place
from .queued import Running, SamplerTime
from .records import CLUSTER, Record, Sampling
from .state import State
from .timing.estimates import TOGETHER
from .timing.forecast import HERE


def note_time(state: State, running: Running, event: events.SamplerTimed) -> None:
    running.sampler_times[event.node] = SamplerTime(event.seconds, event.gpus, event.work, event.alone_seconds)


def list_origins(state: State, running: Running) -> dict[str, Origin]:
    """Returns the origin of each sampler of the running prompt that has ended, or whose result was cached."""
    item = running.item
    cached = {} if item.run_on else state.origins.cached
    found = {node: running.origins.get(node) or cached.get(item.name_sampling(node)) for node in item.plan.loaders}
    return {node: origin for node, origin in found.items() if origin is not None}


def list_samplings(state: State, running: Running) -> dict[str, Sampling]:
    """Returns the samplers that have a result. One whose model comes from distorch's own loader has no origin."""
    known = list_origins(state, running)
    samplings = {}
    for node in running.item.plan.loaders:
        made = known.get(node)
        timed = running.sampler_times.get(node, SamplerTime())
        if (gpus := timed.gpus) and made in (None, origins.LOCAL):
            route = "together" if len(gpus) > 1 else "here" if gpus[0] == name_place(HERE) else "elsewhere"
            sampling = Sampling(route, gpus, Engine.AGENT, timed.seconds)
        elif made is not None:
            sampling = _describe_origin(state, running, node, made, timed)
        else:
            continue
        samplings[node] = sampling._replace(work=timed.work, alone_seconds=timed.alone_seconds)
    return samplings


def find_sampling(state: State, node: str) -> Sampling | None:
    """Returns the part of the running prompt's record that describes one sampler."""
    return list_samplings(state, state.running).get(node) if state.running else None


def _describe_origin(state: State, running: Running, node: str, made: Origin, timed: SamplerTime) -> Sampling:
    has_run = node in running.origins
    cached_members = state.origins.cached_members.get(running.item.name_sampling(node), set())
    members = running.members.get(node, set()) if has_run else cached_members
    origin = origins.remove_team(made)
    seconds = timed.seconds if has_run else None
    if origin.key.startswith(TOGETHER) or origin != made and len(members) > 1:
        gpus = tuple(map(name_place, sorted(members))) or timed.gpus or (origin.name,)
        return Sampling("together", gpus, origin.engine, seconds, shares=made.shares)
    if origin.key == HERE:
        return Sampling("here", (origin.name,), Engine.COMFYUI, seconds)
    job = running.taken_job
    is_early = has_run and job is not None and not job.purpose.is_awaited
    version = state.proofs.versions.get(origin.name) if origin.engine is Engine.COMFYUI else None
    number = "" if version is None else version.number
    return Sampling("elsewhere", (origin.name,), origin.engine, seconds, is_early, comfyui_version=number)


def make_record(state: State, running: Running, event: events.PromptEnded) -> Record:
    place, reason = explanations.explain_result(running, event)
    seconds = state.now - running.began
    job = running.taken_job
    job_seconds = job.pace.last_report - job.pace.start if job is not None and job.gpu == place else 0.0
    samplings = list_samplings(state, running)
    if not event.is_success:  # ComfyUI's cache may have lost an earlier result, whose sampler has then been stopped.
        samplings = {node: each for node, each in samplings.items() if node in running.origins or each.seconds}
    return Record(
        id=running.item.id,
        gpu=place,
        reason=reason,
        has_succeeded=event.is_success,
        seconds=seconds,
        work_seconds=max(seconds, job_seconds),
        time=state.now,
        prompt=running.item.prompt,
        gpus=_list_gpus(running, event, samplings, place),
        samplings=samplings,
        warning=running.route.warning,
        files=event.files,
        unix_time=event.unix_time,
    )


def _list_gpus(
    running: Running, end: events.PromptEnded, samplings: dict[str, Sampling], place: str
) -> tuple[str, ...]:
    """Returns the GPUs of the samplings, and of a sampler that was stopped. place is the one of Record.gpu."""
    gpus = [gpu for sampling in samplings.values() for gpu in sampling.gpus]
    unfinished = running.item.plan.loaders.keys() - samplings.keys()
    if not gpus or unfinished and not end.is_success:
        # The core cannot name the GPUs in the answers to distorch's own loaders, because it may have no list of GPUs.
        has_members = running.item.plan.movable and not end.fallback_reason and place in (HERE, CLUSTER)
        members = {gpu for node in unfinished for gpu in running.members.get(node, ())} if has_members else set()
        gpus += map(name_place, sorted(members) or [place])
    return tuple(dict.fromkeys(gpus))
