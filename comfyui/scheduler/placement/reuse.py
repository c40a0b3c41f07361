# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the results of recent prompts for a later prompt that continues one of them, as an upscale does.

ComfyUI's cache has only the latest prompt, so it would sample any other image of a queue again.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...prompts import graph
from ...prompts.plan import Plan
from ..queued import EarlierResults, Held, Queued, Running
from ..state import WINDOW, State
from . import situations

MAX_BYTES = 256 << 20  # Of all kept outputs. A decoded image of one megapixel has 12 MiB.
MAX_NODE_BYTES = MAX_BYTES // 4  # A decoded video has more, so only its latent is kept.


def is_kept(state: State, item: Queued, node: str) -> bool:
    """Returns whether ComfyUI should copy a node's outputs for later prompts, before another node can change them.

    ComfyUI notices only a replaced file of this PC, and then empties its cache and these results.
    """
    plan = item.plan
    is_result = node in plan.shareable and node in plan.sampled
    return is_result and situations.is_automatic(state, item) and not plan.remote_files and _is_repeatable(plan, node)


def keep(state: State, running: Running) -> None:
    """Keeps the copied outputs of a prompt that has succeeded."""
    plan = running.item.plan
    groups: dict[frozenset[str], dict[str, Held]] = {}  # By impure ancestors, so that a first pass outlasts the rest.
    for node in plan.prompt:
        if held := running.copies.get(plan.digests[node]):
            ancestors = graph.ancestors(plan.prompt, [node])
            impure = frozenset(plan.digests[each] for each in ancestors if not plan.classes[each].is_pure)
            groups.setdefault(impure, {})[plan.digests[node]] = held
    kept = [each for each in state.earlier_results if not each.outputs.keys() <= running.copies.keys()]
    kept += [EarlierResults(outputs, _list_results(plan), impure) for impure, outputs in groups.items()]
    del kept[:-WINDOW]
    while sum(held.copied_bytes for each in kept for held in each.outputs.values()) > MAX_BYTES:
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


def forget_all(state: State) -> None:
    state.earlier_results = []
    state.held = {digest: held for digest, held in state.held.items() if not held.is_reused}


def _list_results(plan: Plan) -> frozenset[str]:
    return frozenset(plan.digests[node] for node in plan.shareable & plan.sampled)


def _is_repeatable(plan: Plan, node: str) -> bool:
    """Returns whether a node's outputs follow from its digest, and skipping it omits no side effect."""
    kind = plan.classes[node]
    may_change = any(plan.classes[each].may_change for each in graph.ancestors(plan.prompt, [node]))
    return kind.is_pure and not kind.is_output and not may_change
