# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plans a job that names files which only another PC has. It imports nothing of ComfyUI.

A guest child on that PC runs the nodes that load them. ComfyUI skips those nodes and gets proxies for their objects,
so it also adopts each node that receives one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping

from . import graph
from .graph import Prompt
from .job_planner import TENSOR_TYPES
from .plan import MissingFile, Plan

NAME_TYPES = {"STRING", "COMBO", "INT", "FLOAT", "BOOLEAN", "*"}  # A node with only these outputs passes a name on.

ByNode = Mapping[str, Collection[MissingFile]]


def find_loaders(prompt: Prompt, plan: Plan, named: ByNode) -> dict[str, set[MissingFile]]:
    """Returns the nodes of an output plan that load missing files, each with those files.

    A name may reach such a node from a text or a stack of LoRAs. prompt has each node after its ancestors.
    """
    carried: dict[str, set[MissingFile]] = {}
    loaders = {}
    for node, value in prompt.items():
        sources = graph.links(value).values()
        inherited = (file for link in sources if _may_hold_name(plan, link) for file in carried[link[0]])
        carried[node] = {*named.get(node, ()), *inherited}
        kind = plan.classes[node]
        may_load = not plan.objects.isdisjoint(sources) or not NAME_TYPES.issuperset(kind.outputs)
        if carried[node] and may_load and not kind.is_output:
            loaders[node] = carried[node]
    return loaders


def _may_hold_name(plan: Plan, link: graph.Link) -> bool:
    node, socket = link
    return link not in plan.objects and TENSOR_TYPES.isdisjoint(plan.classes[node].outputs[socket : socket + 1])


def adapt(plan: Plan, loaders: ByNode) -> Plan:
    """Returns an output plan in which ComfyUI skips some loaders. It is empty if a guest would run none of them.

    ComfyUI cannot take over after a miss. So it also adopts its own cheap tensors, which another version may compute
    differently, and the job keeps each sampler, whose loaders may have left ComfyUI's cache.
    """
    on_this_pc = graph.ancestors(plan.child_prompt, plan.guest_inputs)
    on_guest = {node: plan.classes[node] for node in plan.child_prompt.keys() - on_this_pc}
    if not (skipped := frozenset(loaders.keys() & on_guest.keys())):
        return Plan()
    cheap = (node for node, kind in on_guest.items() if kind.is_builtin and TENSOR_TYPES.issuperset(kind.outputs))
    return dataclasses.replace(
        plan,
        missing_files=tuple(sorted({file for node in skipped for file in loaders[node]})),
        missing_loaders=skipped,
        adoptable=plan.adoptable.union(skipped, (node for node in cheap if on_guest[node].is_pure)),
        shareable={node: sockets for node, sockets in plan.shareable.items() if node not in plan.sampled},
    )
