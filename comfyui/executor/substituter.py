# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the models of both forms of a workflow in ComfyUI's cache. Only the execution thread uses it."""

from __future__ import annotations

import itertools
from collections.abc import Collection
from typing import Any

from ..prompts.graph import Prompt, Rewritten, links
from ..prompts.plan import Plan
from ..scheduler.actions import Placement
from ..scheduler.queued import Queued
from . import substitution
from .served import Served
from .substitution import Substitution


class Substituter:
    def __init__(self) -> None:
        self.served = Served()
        self._generation = 0  # rises when outputs of ComfyUI's own models were cached under the keys of the cluster's
        self._cached: set[str] = set()  # the digests of the nodes whose outputs with ComfyUI's loaders are cached
        self._files: frozenset[str] = frozenset()  # Plan.files of the latest prompt with a sampler
        # For each GPU, it has the keys of the models and texts of its latest prompt with these files.
        self._keys: dict[str, list[Any]] = {}
        self._workflows: dict[frozenset[str], list[Any]] = {}  # by Plan.files: the keys of _list_model_nodes

    def substitute(self, item: Queued, placement: Placement) -> Substitution:
        return substitution.substitute(item.prompt, item.plan, placement, self._cached, self._generation)

    def forget_outputs(self) -> None:
        """Is called after some outputs were evicted. The keys of the remaining ones must keep their meaning."""
        self._cached = set()
        self._keys = {}
        self._workflows = {}

    def has_models(self, plan: Plan) -> bool:
        """Returns whether the cache has kept a plan's models from an earlier prompt."""
        return plan.files in self._workflows

    def make_prompt(self, item: Queued, found: Substitution | None, kept_files: Collection[frozenset[str]]) -> Prompt:
        """Returns the prompt that ComfyUI runs. It is the user's own object if nothing is replaced or kept.

        kept_files has the Plan.files of other workflows, whose models ComfyUI's cache would otherwise evict.
        """
        self.served.begin(item.prompt, item.outputs, item.plan)
        if item.plan.files != self._files or not item.plan.movable:
            self._files = item.plan.files
            self._keys = {}
        used = found.placement.gpu if found else None
        keys = {f"{i}.on.{gpu}": key for gpu, known in self._keys.items() if gpu != used for i, key in enumerate(known)}
        self._workflows = {files: known for files, known in self._workflows.items() if files in kept_files}
        keys |= {f"{i}.kept": key for i, key in enumerate(itertools.chain(*self._workflows.values()))}
        if found is None and not keys:
            return item.prompt
        nodes = {**(found.nodes if found else item.prompt), **dict.fromkeys(keys, substitution.STUB)}
        return Rewritten(nodes, item.prompt, found.keyed_as if found else {}, keys)

    def record(self, plan: Plan, found: Substitution | None, has_fallen_back: bool, cache: Any) -> None:
        """Notes what the prompt that has ended left in ComfyUI's cache."""
        names = {node: found.copies.get(node) if found and node in found.separate else node for node in plan.digests}
        self._cached = {
            plan.digests[node] for node, name in names.items() if name and cache.get_local(name) is not None
        }
        self.served.record(
            plan, found.moved - found.separate if found else (), lambda node: cache.cache_key_set.get_data_key(node)
        )
        if has_fallen_back:
            self._generation += 1
            self._keys = {}
            return
        if plan.movable:
            kept = {name for node in _list_model_nodes(plan) for name in (node, names[node]) if name}
            self._workflows[plan.files] = [cache.cache_key_set.get_data_key(name) for name in kept]
        if found is not None and found.placement.gpu:
            self._keys[found.placement.gpu] = [
                cache.cache_key_set.get_data_key(node) for node in found.separate - plan.sampled
            ]


def _list_model_nodes(plan: Plan) -> set[str]:
    """Returns a plan's replaceable loaders, and the pure nodes that only patch their models.

    Other nodes may give another result when ComfyUI runs them again, or may hold a whole video.
    """
    with_models = {node for node, _ in plan.objects}
    listed = set(plan.movable)
    for node, value in plan.prompt.items():  # Each node follows its ancestors.
        sources = {source for source, _ in links(value).values()}
        if node in with_models and plan.classes[node].is_pure and sources and sources <= listed:
            listed.add(node)
    return listed
