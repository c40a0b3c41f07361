# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the prompt that ComfyUI runs when another GPU computes in its place. It imports nothing of ComfyUI.

A sampler and the nodes after it keep the keys that they have in ComfyUI's cache with the user's prompt. So they run
exactly when they would in ComfyUI alone, whichever PC computed them before. Models and encoded texts exist in both
forms. If ComfyUI keeps its loaders and adopts nodes, only the outputs of those nodes exist in both forms. ComfyUI drops
an output when a prompt lacks its key, so each prompt has unconnected nodes with the other form's keys.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from ..prompts import graph
from ..prompts.graph import Node, Prompt, ancestors, links
from ..prompts.moves import place_loader
from ..prompts.plan import Mode, Plan, replace_loader
from ..scheduler.actions import Placement

GPU_INPUT = "distorch_gpu"  # No node gets this input. It only changes a key in ComfyUI's cache.
STUB: Node = {"class_type": "EmptyImage", "inputs": {}}  # This unconnected node only holds a cache key.


@dataclasses.dataclass(frozen=True)
class Substitution:
    placement: Placement
    nodes: Prompt  # with the ids of the user's prompt, followed by the copies
    keyed_as: dict[str, str]  # by node: the node of the user's prompt whose key it has
    copies: dict[str, str]  # by node: the id under which ComfyUI's cache has its outputs with ComfyUI's loaders
    moved: frozenset[str]  # the replaced loaders, and the nodes that get models from them
    separate: frozenset[str]  # the nodes whose keys depend on the replaced loaders
    dropped: tuple[str, ...]  # the settings that the cluster's loaders lack


def substitute(
    prompt: Prompt, plan: Plan, placement: Placement, cached: Collection[str], generation: int
) -> Substitution:
    """Returns a prompt with the cluster's loaders.

    cached has the digests whose outputs with ComfyUI's loaders are known.

    A node that is not on the cluster gets its inputs from copies of the nodes with ComfyUI's loaders.
    """
    nodes = dict(prompt)
    split = None if placement.keeps_loaders else plan.find_split()
    replacements = split.moves if split else {}
    remote_loaders = split.remote_loaders if split else frozenset()
    computing = placement.adoptable - plan.sampled
    if placement.keeps_loaders and placement.is_forced:
        computing = computing.union(plan.samplers)
    holders = {source for source, _ in plan.objects}
    copied: Prompt = {}
    moved: set[str] = set()
    derived: set[str] = set()
    separate: set[str] = set()
    for node in plan.digests:
        sources = {name: link for name, link in links(prompt[node]).items() if link[0] in derived}
        is_on_cluster = node in placement.on_cluster or node in remote_loaders
        if not sources and not (is_on_cluster and (node in replacements or node in computing)):
            continue
        if placement.keeps_loaders and not is_on_cluster and not placement.is_forced:
            continue  # A node that shows an adopted output must neither compute it again, nor run once for each GPU.
        local = {
            name: [_name_copy(source), socket]
            for name, (source, socket) in sources.items()
            if _name_copy(source) in copied
        }
        remaining = sources if is_on_cluster else {name: link for name, link in sources.items() if name not in local}
        replaced = replace_loader(prompt, node, replacements)
        nodes[node] = graph.with_inputs(
            replaced, {} if is_on_cluster else {name: local[name] for name in local.keys() & links(replaced)}
        )
        if node in replacements:
            is_shared = plan.mode is Mode.SHARED
            nodes[node] = place_loader(nodes[node], placement.excludes, is_shared, generation, placement.sharing)
        elif is_on_cluster and node in computing:
            nodes[node] = graph.with_inputs(nodes[node], {GPU_INPUT: f"{placement.gpu} {generation}"})
        elif not remaining:
            continue
        derived.add(node)
        if node in replacements or any(link in plan.objects and link[0] in moved for link in remaining.values()):
            moved.add(node)
        if node not in plan.sampled or placement.is_forced or node in moved and node in holders:
            separate.add(node)
        # ComfyUI lacks a remote loader's file, so all nodes use the cluster's model.
        has_own_form = not placement.keeps_loaders and node not in remote_loaders and local.keys() == sources.keys()
        if has_own_form and _may_run_twice(plan, node, cached):
            copied[_name_copy(node)] = graph.with_inputs(prompt[node], local)
    if plan.mode is Mode.SHARED:  # ComfyUI may drop the models that no node uses
        copied = {node: copied[node] for node in ancestors({**nodes, **copied}, plan.digests) if node in copied}
    else:
        copied = {_name_copy(node): copied.get(_name_copy(node), STUB) for node in separate}
    copies = {node: _name_copy(node) for node in separate if _name_copy(node) in copied}
    keyed_as = {
        **{node: node for node in plan.digests if node not in separate},
        **{copy: node for node, copy in copies.items()},
    }
    dropped = tuple(setting for node, move in replacements.items() if node in moved for setting in move.dropped)
    return Substitution(
        placement, {**nodes, **copied}, keyed_as, copies, frozenset(moved), frozenset(separate), dropped
    )


def _name_copy(node: str) -> str:
    return f"{node}.local"


def _may_run_twice(plan: Plan, node: str, cached: Collection[str]) -> bool:
    """Other nodes may use an unknown node's copy only if ComfyUI has that copy's outputs already."""
    kind = plan.classes[node]
    is_cached = not kind.may_change and plan.digests[node] in cached
    return node not in plan.sampled and (kind.is_pure or is_cached or node in plan.movable)
