# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes the plan of a prompt: its facts, its jobs and its split model. It imports nothing of ComfyUI."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Any

from . import forwards, graph, missing_files, moves, sizes
from .dataflow import Catalog, Dataflow
from .gaps import Gaps
from .graph import Node, Prompt, ancestors, links
from .job_planner import Planner
from .moves import Host, Move
from .plan import NO_JOB, JobPlan, MissingFile, Mode, Plan, SplitPlan, WorkerKind, find_cluster_node, refuse_jobs
from .refusals import Obstacle, Refusal
from .sockets import ADDED_MODEL_TYPES, COUNTERS
from .split import plan_split

PARALLEL_STEPS = {"DistorchParallelSteps", "DistorchStepParallelSampler"}
MERGING_CLASSES = re.compile("lora|merge", re.IGNORECASE)  # matches the nodes that change the weights of a MODEL

RemoteFiles = Mapping[str, Mapping[str, tuple[str, ...]]]  # By node: the result of moves.find_remote_files.


def make_plan(
    prompt: Prompt,
    outputs: Iterable[str],
    catalog: Catalog,
    mode: Mode = Mode.EXPLICIT,
    failing: Container[str] = (),
    gaps: Mapping[str, Gaps] | None = None,
) -> Plan:
    """Returns the plan of a validated prompt. outputs are the ids of the output nodes that it runs.

    A prompt that has one of the pack's loaders of diffusion models is always explicit, and has only facts. failing has
    the classes whose nodes have failed in a child, and gaps those of each guest with packs, by its GPU.
    """
    outputs = list(outputs)
    used = {node: prompt[node] for node in ancestors(prompt, outputs)}
    flow = Dataflow(used, outputs, catalog)
    if mode is Mode.EXPLICIT or any(value["class_type"] in moves.DIFFUSION_LOADERS for value in used.values()):
        refusal = Refusal(Obstacle.EXPLICIT_LOADER)
        explicit = Plan(jobs=refuse_jobs(refusal), split=refusal)
        return _add_facts(explicit, flow, _list_loaders(flow, set(filter(flow.is_cluster_loader, flow.order))))
    host = catalog.describe_host()
    listed = _find_moves(used, flow, host)
    remote = {node: files for node in used if (files := moves.find_remote_files(used, node, host))}
    replaced = {node: move for node, move in listed.items() if move.node}
    files = {file: pcs for node in flow.order if node in replaced for file, pcs in remote.get(node, {}).items()}
    kept = {node: flow.refuse(Obstacle.NODE, node, move.obstacle) for node, move in listed.items() if not move.node}
    plan = Plan(Mode.OTHER_PCS, unreplaced=kept, remote_files=files, split=plan_split(flow, listed, remote))
    if refusal_of_jobs := _refuse_jobs(flow, host):
        plan = dataclasses.replace(plan, jobs=refuse_jobs(refusal_of_jobs))
    else:
        plan = _add_jobs(plan, flow, listed, remote, host, failing, gaps or {})
    job = plan.find_job()
    if plan.find_split() or job is None:
        return _add_facts(dataclasses.replace(plan, mode=mode, movable=replaced), flow, _list_loaders(flow, replaced))
    names = {node: listed[node].name if node in listed else flow.name_model(node) for node in job.users_loaders}
    movable = {node: Move(name=name, is_wrapped=listed.get(node, Move()).is_wrapped) for node, name in names.items()}
    loaders = _list_loaders(flow, listed)
    if job.samplers.isdisjoint(loaders):
        loaders = _list_loaders(flow, None)
    return _add_facts(dataclasses.replace(plan, mode=mode, movable=movable), flow, loaders)


def _find_moves(used: Prompt, flow: Dataflow, host: Host) -> dict[str, Move]:
    """Returns the Move of each loader that the table lists. A LoRA or a merge may keep one from being replaced."""

    def merges_weights(node: str) -> bool:
        name = flow.prompt[node]["class_type"]
        is_merging = bool(MERGING_CLASSES.search(name)) and "bypass" not in name.lower()  # That leaves the weights.
        return is_merging and not {"MODEL", "CLIP"}.isdisjoint(flow.classes[node].outputs)

    found = moves.find_moves(used, host)
    for node in found.keys() & ancestors(flow.prompt, filter(merges_weights, flow.order)):
        if found[node].patch_obstacle:
            found[node] = Move(obstacle=found[node].patch_obstacle, name=found[node].name)
        if host.find_wrapper(moves.MERGE_METHOD):
            found[node] = dataclasses.replace(found[node], is_wrapped=True)
    return found


def _refuse_jobs(flow: Dataflow, host: Host) -> Refusal | None:
    if not host.can_adopt_outputs:
        return Refusal(Obstacle.UNSUPPORTED_COMFYUI)
    node = find_cluster_node(flow.prompt)  # A worker has no connection to the cluster.
    return flow.refuse(Obstacle.USES_CLUSTER, node) if node else None


def _add_jobs(
    plan: Plan,
    flow: Dataflow,
    listed: Mapping[str, Move],
    remote: RemoteFiles,
    host: Host,
    failing: Container[str],
    gaps: Mapping[str, Gaps],
) -> Plan:
    """Returns a plan with its jobs. If it names files that ComfyUI lacks, only a guest on their PC can have one."""
    named = {node: missing for node, value in flow.prompt.items() if (missing := host.find_missing(value))}
    offered = {file.name for files in named.values() for file in files}
    jobs, pack_jobs = Planner(flow, listed, failing, offered).plan(gaps)
    loaders = missing_files.find_loaders(flow, named) if named else {}
    local, widest = jobs[WorkerKind.LOCAL], jobs[WorkerKind.CONSENTING]
    if isinstance(local, Refusal):
        return dataclasses.replace(plan, jobs=jobs)
    on_guest = missing_files.list_guest_nodes(widest if isinstance(widest, JobPlan) else local)
    skipped = frozenset(loaders.keys() & on_guest)
    # The agent reads the files of the loaders that it replaces. A further node may get such a name for its metadata.
    readable = {name for node in remote if node in listed for name in remote[node]}
    unreadable = [
        file for node in loaders for file in loaders[node] if file.name not in readable.union(remote.get(node, ()))
    ]
    # ComfyUI downloads a LoRA for its own loader, so that prompt needs no other GPU.
    needs_other_pc = bool(unreadable or plan.remote_files) or not plan.find_split()
    lacking = [(file, pcs) for node in flow.order for file, pcs in remote.get(node, {}).items()]
    if skipped and needs_other_pc and all(file in offered for file, _ in lacking):
        files = sorted({file for node in skipped for file in loaders[node]})
        return _add_missing_files(dataclasses.replace(plan, jobs=jobs), flow, skipped, files, unreadable)
    for file, pcs in lacking:
        jobs = refuse_jobs(Refusal(Obstacle.REMOTE_FILE, file=file, detail=" and ".join(pcs)))
        break
    split = plan.find_split()
    if split and split.nodes.isdisjoint(local.samplers):  # The scheduler expects the same samplers on every route.
        jobs = refuse_jobs(local.left_out or Refusal(Obstacle.NO_SAMPLER))
    return dataclasses.replace(plan, jobs=jobs, pack_jobs=pack_jobs)


def _add_missing_files(
    plan: Plan, flow: Dataflow, skipped: frozenset[str], files: list[MissingFile], unreadable: list[MissingFile]
) -> Plan:
    """Returns the plan of a prompt whose files a guest loads in skipped. An agent cannot read those in unreadable."""
    split = plan.split
    if unreadable:
        file = min(unreadable)
        split = Refusal(Obstacle.GUESTS_FILE, file=file.name, detail=" and ".join(file.pcs))
    jobs = dict(plan.jobs)
    for worker, job in plan.jobs.items():
        if isinstance(job, JobPlan) and job.left_out and not skipped <= job.child_prompt.keys():
            jobs[worker] = job.left_out
        elif isinstance(job, JobPlan):
            jobs[worker] = missing_files.adapt(job, skipped, flow.sampled)
    remote_files = {**{file.name: file.pcs for file in files}, **plan.remote_files}
    return dataclasses.replace(plan, jobs=jobs, split=split, missing_files=tuple(files), remote_files=remote_files)


def _list_loaders(flow: Dataflow, among: Collection[str] | None) -> dict[str, frozenset[str]]:
    """Returns the enabled samplers with the loaders of their models. among keeps only some loaders of a MODEL."""
    enabled = set(flow.order)
    samplers = (node for node in flow.samplers if node in enabled)
    if among is None:
        return {node: flow.find_samplers_loaders(node) for node in samplers}
    found = {node: frozenset(each for each in flow.find_diffusion_loaders(node) if each in among) for node in samplers}
    return {node: loaders for node, loaders in found.items() if loaders}


def _add_facts(plan: Plan, flow: Dataflow, loaders: dict[str, frozenset[str]]) -> Plan:
    """Returns a plan with the facts of its prompt, or an empty one if loaders has no sampler."""
    if not loaders:
        return Plan(unreplaced=plan.unreplaced, jobs=plan.jobs, split=plan.split)
    job = local if isinstance(local := plan.jobs[WorkerKind.LOCAL], JobPlan) else NO_JOB
    on_cluster = plan.split.nodes if isinstance(plan.split, SplitPlan) else frozenset()
    files = frozenset(flow.identify_loader(node) for found in loaders.values() for node in found)
    loaders = {node: found for node, found in loaders.items() if node in (on_cluster or job.samplers)} or loaders
    work = forwards.SamplerWork(flow.prompt, flow.classes, loaders)
    busiest = max(loaders, key=lambda node: work.count_forwards(node) * work.count_steps(node))
    outputs = ((node, socket) for node in flow.prompt for socket in flow.sockets[node])
    unused = (
        (node, socket)
        for node in flow.sampled
        for socket in set(range(len(flow.classes[node].outputs))) - flow.sockets[node]
    )
    moving = [[node, flow.digests[node]] for node in sorted(on_cluster.union(job.child_prompt))]
    return dataclasses.replace(
        plan,
        key=graph.digest([plan.mode.name, moving, sorted(plan.remote_files), bool(job.targets)]),
        prompt={node: flow.prompt[node] for node in flow.order},
        digests=flow.digests,
        classes=flow.classes,
        objects=frozenset(link for link in outputs if flow.find_models(*link)),
        unused_objects=frozenset(link for link in unused if flow.find_models(*link)),
        samplers=frozenset(flow.samplers.keys() & flow.order),
        sampled=frozenset(flow.sampled),
        shareable=frozenset(filter(flow.has_only_data, on_cluster & flow.sampled)).union(job.shareable),
        loaders=loaders,
        model_links={node: flow.list_model_links(node) for node in loaders},
        files=files,
        listed_loaders=frozenset(node for node in flow.order if moves.has_replacement(flow.prompt[node]["class_type"])),
        file_nodes=frozenset(node for node in flow.order if flow.sizes[node]),
        weights=frozenset(flow.digests[node] for node in flow.order if _changes_weights(flow, node, plan.movable)),
        shape=graph.digest([sorted(files), max(map(work.count_conditions, loaders)), _describe_sizes(flow)]),
        steps=sum(map(work.count_steps, loaders)),
        forwards_per_step=work.count_forwards(busiest),
        steps_at_once=2 if any(_enables_parallel_steps(flow.prompt[node]) for node in flow.order) else 1,
        is_video=sizes.has_video(flow.prompt, loaders),
    )


def _changes_weights(flow: Dataflow, node: str, movable: Container[str]) -> bool:
    """Returns whether a node changes the weights of a diffusion model, or loads more for it on another GPU."""
    outputs = flow.classes[node].outputs
    if "MODEL" in outputs:
        return bool(flow.find_diffusion_loaders(node) and MERGING_CLASSES.search(flow.prompt[node]["class_type"]))
    return (node in movable or flow.is_cluster_loader(node)) and not ADDED_MODEL_TYPES.isdisjoint(outputs)


def _describe_sizes(flow: Dataflow) -> list[Any]:
    """Returns the class of each node and the inputs that affect its duration: whole numbers other than counters."""
    linked = (item for node in flow.order for item in links(flow.prompt[node]).items())
    counters = {source for name, (source, _) in linked if COUNTERS.search(name)}

    def describe(node: str) -> list[Any]:
        inputs = flow.prompt[node]["inputs"]
        numbers = {
            name: value for name, value in inputs.items() if isinstance(value, int) and not COUNTERS.search(name)
        }
        return [flow.prompt[node]["class_type"], inputs.get("sampler_name"), node in counters or numbers]

    return list(map(describe, flow.order))


def _enables_parallel_steps(node: Node) -> bool:
    return node["class_type"] in PARALLEL_STEPS and bool(node["inputs"].get("enabled", True))
