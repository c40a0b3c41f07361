# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the results of recent prompts for a later prompt that continues one of them, as an upscale does.

ComfyUI's cache has only the latest prompt, so it would sample any other image of a queue again.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from ...prompts import graph
from ...prompts.plan import Plan
from ..queued import EarlierResults, Queued
from ..state import WINDOW, State
from . import situations

MAX_BYTES = 256 << 20  # Of all kept outputs. A decoded image of one megapixel has 12 MiB.
MAX_NODE_BYTES = MAX_BYTES // 4  # A decoded video has more, so only its latent is kept.


def keep(state: State, item: Queued) -> None:
    """Keeps the outputs of a prompt that has succeeded, if running their nodes again would give the same values."""
    if not situations.is_automatic(state, item):
        return
    plan = item.plan
    outputs = {}
    impure = set()
    for node in sorted(plan.shareable & plan.sampled):
        held = state.held.get(plan.digests[node])
        is_small = held is not None and held.data_bytes is not None and held.data_bytes <= MAX_NODE_BYTES
        if held is not None and is_small and _is_repeatable(plan, node):
            outputs[plan.digests[node]] = dataclasses.replace(held, is_reused=True)
            ancestors = graph.ancestors(plan.prompt, [node])
            impure |= {plan.digests[each] for each in ancestors if not plan.classes[each].is_pure}
    if not outputs:
        return
    kept = [each for each in state.earlier_results if each.outputs.keys() != outputs.keys()]
    kept = [*kept, EarlierResults(outputs, _list_results(plan), frozenset(impure))][-WINDOW:]
    while sum(held.data_bytes or 0 for each in kept for held in each.outputs.values()) > MAX_BYTES:
        del kept[0]
    state.earlier_results = kept


def offer(state: State, items: Iterable[Queued]) -> None:
    """Adds the earlier results that some prompts continue to State.held, where routes, jobs and ComfyUI find them.

    A prompt that only repeats an earlier one gets none, and so returns to the GPU that has computed all its nodes.
    """
    for item in items if state.earlier_results else ():
        wanted = _list_results(item.plan) if situations.is_automatic(state, item) else frozenset()
        continued = (each for each in state.earlier_results if not wanted <= each.nodes)
        if found := {digest: each.outputs[digest] for each in continued for digest in wanted & each.outputs.keys()}:
            state.held = {**state.held, **found}


def forget_outdated(state: State, item: Queued) -> None:
    """Forgets the results whose impure ancestors a prompt evicts from ComfyUI's cache. Those may next return others."""
    if not state.earlier_results:
        return
    nodes = set(item.plan.digests.values())
    outdated = [each for each in state.earlier_results if not each.impure_ancestors <= nodes]
    state.earlier_results = [each for each in state.earlier_results if each.impure_ancestors <= nodes]
    lost = {digest for each in outdated for digest in each.outputs}
    state.held = {digest: held for digest, held in state.held.items() if not held.is_reused or digest not in lost}


def _list_results(plan: Plan) -> frozenset[str]:
    return frozenset(plan.digests[node] for node in plan.shareable & plan.sampled)


def _is_repeatable(plan: Plan, node: str) -> bool:
    """Returns whether a node's outputs follow from its digest, and skipping it omits no side effect."""
    kind = plan.classes[node]
    may_change = any(plan.classes[each].may_change for each in graph.ancestors(plan.prompt, [node]))
    return kind.is_pure and not kind.is_output and not may_change
