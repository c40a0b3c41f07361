# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which loaders a split model replaces, and which nodes then get the cluster's models.

ComfyUI's own process runs every node. A node that must not get a model of the cluster gets ComfyUI's own, and so do
the nodes after it, unless it only prepares data for the samplers. It imports nothing of ComfyUI.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from .dataflow import Dataflow
from .graph import ancestors
from .moves import Move
from .plan import SplitPlan, is_chained
from .refusals import NO_SAMPLER, Obstacle, Refusal
from .sockets import RESULT_TYPES, WEIGHT_TYPES

# A node that gets a model and loads larger files builds a new model from the given one's weights, as SUPIR does.
MAX_PATCH_BYTES = 1 << 30


def plan_split(flow: Dataflow, found: Mapping[str, Move], remote: Collection[str]) -> SplitPlan | Refusal:
    """found has the loaders that the table lists. remote are the nodes that name a file which ComfyUI lacks."""
    replaced = {node: move for node, move in found.items() if move.node}
    blocked: dict[str, Refusal] = {}
    preparing: set[str] = set()
    for node in flow.order:
        sources = [] if node in replaced else flow.sources[node]
        refusal = _find_own_refusal(flow, node, found) or flow.find_blocked_input(node, sources, blocked)
        if refusal and node not in flow.sampled and flow.has_only_data(node):
            preparing.add(node)
        elif refusal:
            blocked[node] = refusal
    enabled = set(flow.order)
    samplers = [node for node in flow.samplers if node in enabled]
    with_model = [node for node in samplers if flow.find_diffusion_loaders(node)]
    left_out = next((blocked[node] for node in with_model if node in blocked and node in flow.needed), None)
    if all(node in blocked or replaced.keys().isdisjoint(flow.find_diffusion_loaders(node)) for node in samplers):
        return left_out or (flow.refuse(Obstacle.OWN_CODE, samplers[0]) if samplers else NO_SAMPLER)
    if refusal := _find_keeper(flow):
        return refusal
    on_cluster = {*replaced, *filter(flow.is_cluster_loader, flow.order)}
    computing = (node for node in flow.order if node in flow.sampled and flow.takes_model_of(node, on_cluster))
    results = (
        node for node in computing if node not in blocked and RESULT_TYPES.intersection(flow.classes[node].outputs)
    )
    local = preparing.union(blocked)
    nodes = frozenset(ancestors(flow.prompt, results, lambda node: node in local or node in replaced)) - local
    return SplitPlan(replaced, nodes, frozenset(replaced.keys() & remote & enabled), left_out)


def _find_own_refusal(flow: Dataflow, node: str, found: Mapping[str, Move]) -> Refusal | None:
    kind = flow.classes[node]
    if node in flow.looped:
        return flow.refuse(Obstacle.LOOP, flow.looped[node])
    if move := found.get(node):
        is_blocking = not move.node and "MODEL" in kind.outputs
        return flow.refuse(Obstacle.NODE, node, move.obstacle) if is_blocking else None
    # A pipe declares a MODEL output even if it gets no model.
    loads_model = "MODEL" in kind.outputs and (flow.sizes[node] > 0 or WEIGHT_TYPES.issuperset(kind.outputs))
    builds_model = flow.sizes[node] > MAX_PATCH_BYTES if flow.taken[node] else loads_model
    if builds_model and not flow.is_cluster_loader(node):
        return flow.refuse(Obstacle.OWN_MODEL, node)
    if node in flow.samplers and flow.find_diffusion_loaders(node) and flow.passes_model(node):
        return flow.refuse(Obstacle.PASSES_MODEL, node)
    if kind.needs_own_weights:
        return flow.refuse(Obstacle.GENERATES_TEXT, node)
    return flow.refuse(Obstacle.NODE, node, kind.obstacle) if kind.obstacle else None


def _find_keeper(flow: Dataflow) -> Refusal | None:
    """Names a node that would keep the cluster's model after the loss of a PC."""
    if loop := flow.find_pack_loop() or next((node for node in flow.order if flow.classes[node].begins_loop), ""):
        return flow.refuse(Obstacle.LOOP_KEEPS_MODEL, loop)
    chained = (node for node in flow.order if is_chained(flow.prompt[node]))
    return next((flow.refuse(Obstacle.CHAINED_SAMPLER, node) for node in chained), None)
