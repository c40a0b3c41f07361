# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which nodes of a prompt a child process runs. It imports nothing of ComfyUI."""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Iterable

from . import graph, missing_files, moves, output_planner
from .graph import Prompt, ancestors
from .job_planner import MERGING_CLASSES, Catalog, JobPlanner
from .moves import Move
from .plan import MissingFile, Mode, Plan, find_cluster_node


def make_plan(
    prompt: Prompt,
    outputs: Iterable[str],
    catalog: Catalog,
    mode: Mode = Mode.EXPLICIT,
    failing: Container[str] = (),
) -> Plan:
    """Returns the plan of a validated prompt. outputs are the ids of the output nodes that it runs.

    A prompt that has one of the pack's loaders of diffusion models is always explicit, and has no targets. failing has
    the classes whose nodes have failed in a child.

    If loaders that the agent cannot replace leave nothing to sample ahead, the plan is for direct children alone.
    """
    outputs = list(outputs)
    used = {node: prompt[node] for node in ancestors(prompt, outputs)}
    if mode is Mode.EXPLICIT or any(value["class_type"] in moves.DIFFUSION_LOADERS for value in used.values()):
        return JobPlanner(used, outputs, catalog, Mode.EXPLICIT, {}, failing, {}).plan()
    host = catalog.describe_host()
    replacements = moves.find_moves(used, host)
    remote = {node: files for node in used if (files := moves.find_remote_files(used, node, host))}
    patched = _find_patched_nodes(used, outputs, catalog)
    for node, move in replacements.items():
        if move.patch_obstacle and node in patched:
            replacements[node] = Move(obstacle=move.patch_obstacle, name=move.name)
        if node in patched and host.find_wrapper(moves.MERGE_METHOD):
            replacements[node] = dataclasses.replace(replacements[node], is_wrapped=True)
    planned = JobPlanner(used, outputs, catalog, mode, replacements, failing, remote).plan()
    if mode is not Mode.OTHER_PCS:
        return planned
    if not planned.targets and planned.staying:
        direct = JobPlanner(used, outputs, catalog, mode, replacements, failing, remote, keeps_loaders=True).plan()
        if direct.targets and direct.agent_obstacle and not direct.direct_obstacle:
            planned = direct
    if not host.can_adopt_outputs:
        return dataclasses.replace(planned, direct_obstacle="this ComfyUI is too new or too old for node outputs")
    if find_cluster_node(used):  # A direct child has no connection.
        return planned
    named = {node: missing for node, value in used.items() if (missing := host.find_missing(value))}
    offered = {file.name for files in named.values() for file in files}
    if any(not offered.issuperset(files) for files in remote.values()):  # Only an agent can read that file.
        return planned
    for_outputs = output_planner.make_plan(used, outputs, catalog, failing, offered)
    if reason := _explain_local_loader(for_outputs.child_prompt, replacements):
        for_outputs = dataclasses.replace(for_outputs, guest_obstacle=reason)
    loaders = missing_files.find_loaders(used, for_outputs, named) if named and for_outputs.targets else {}
    if not loaders:
        return planned if remote else _add_output_plan(planned, for_outputs, used)
    # The agent reads the files of the loaders that it replaces. A further node may get such a name for its metadata.
    replaced = {name for node in remote if node in replacements for name in remote[node]}
    readable = {node: replaced.union(remote.get(node, ())) for node in loaders}
    unreadable = [file for node in loaders for file in loaders[node] if file.name not in readable[node]]
    return _add_missing_files(planned, missing_files.adapt(for_outputs, loaders), used, unreadable)


def _add_missing_files(for_calls: Plan, for_guest: Plan, prompt: Prompt, unreadable: list[MissingFile]) -> Plan:
    """Returns the plan of a prompt whose files a guest can load. unreadable has those that an agent cannot."""
    if not for_guest.targets or for_calls.targets and not for_calls.remote_files and not unreadable:
        return for_calls  # ComfyUI downloads a LoRA for its own loader, so it needs no other GPU.
    if unreadable or not for_calls.targets:
        file = min(unreadable or for_guest.missing_files)
        reason = f"{file.name} is only on {' and '.join(file.pcs)}, where only ComfyUI's own code can load it"
        for_calls = Plan(obstacle=reason if unreadable else for_calls.obstacle or reason)
    planned = _add_output_plan(for_calls, for_guest, prompt)
    if planned.output_plan is None:
        return planned
    remote_files = {**{file.name: file.pcs for file in for_guest.missing_files}, **planned.remote_files}
    return dataclasses.replace(planned, missing_files=for_guest.missing_files, remote_files=remote_files)


def _explain_local_loader(job: Prompt, found: dict[str, Move]) -> str:
    """Returns a clause on a loader that needs a file or a node pack of this PC, or ""."""
    for node, move in found.items():
        if node in job and (move.needs_local_file or move.is_wrapped):
            return f"{graph.describe_node(job, node)} {move.obstacle or 'is changed by another node pack'}"
    return ""


def _add_output_plan(for_calls: Plan, for_outputs: Plan, prompt: Prompt) -> Plan:
    """Returns the plan for all GPUs. for_outputs counts only if it moves at least the same samplers."""
    samplers = for_calls.loaders.keys() & for_calls.child_prompt.keys()
    if not for_outputs.targets or not samplers <= for_outputs.loaders.keys():
        obstacle = for_calls.obstacle or ("" if for_calls.targets else for_outputs.obstacle)
        return dataclasses.replace(for_calls, obstacle=obstacle)
    if not for_calls.targets:
        name = graph.describe_node(prompt, next(iter(for_outputs.loaders)))
        reason = for_calls.obstacle or f"{name} runs only with ComfyUI's own code"
        guest_obstacle = for_outputs.guest_obstacle or reason
        obstacles = dataclasses.replace(for_outputs, agent_obstacle=reason, guest_obstacle=guest_obstacle)
        return dataclasses.replace(obstacles, output_plan=for_outputs, has_unknown_work=True)
    has_same_work = not for_calls.direct_obstacle and for_calls.child_prompt.keys() >= set(for_outputs.targets)
    return dataclasses.replace(
        for_calls,
        key=graph.digest([for_calls.key, for_outputs.key]),
        output_plan=for_outputs,
        has_unknown_work=for_outputs.has_unknown_work or not has_same_work,
    )


def _find_patched_nodes(prompt: Prompt, outputs: list[str], catalog: Catalog) -> set[str]:
    """Returns the nodes before a LoRA or a merge that runs. A bypass LoRA leaves the weights as they are."""
    enabled = graph.drop_disabled_branches(prompt)

    def merges_weights(node: str) -> bool:
        name = prompt[node]["class_type"]
        is_merging = bool(MERGING_CLASSES.search(name)) and "bypass" not in name.lower()
        return is_merging and not {"MODEL", "CLIP"}.isdisjoint(catalog.classify(name).outputs)

    return set(ancestors(enabled, filter(merges_weights, ancestors(enabled, outputs))))
