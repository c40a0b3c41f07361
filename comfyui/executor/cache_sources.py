# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the sources of each output in ComfyUI's cache, so that only the outputs of an outdated source are evicted.

A source is a file, a GPU or a node. An output has the sources of its node and of all that node's ancestors. ComfyUI's
keys are opaque, and cover neither the content of a file nor the GPU that has computed a result.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Collection, Iterable
from typing import Any

from ..prompts import graph
from ..prompts.plan import NO_JOB, Plan
from ..workers.planning import files, offers


@dataclasses.dataclass(frozen=True)
class Helper:
    """Another GPU that may have computed an output."""

    gpu: str


@dataclasses.dataclass(frozen=True)
class Computation:
    """A node whose result depends on the rounding of the GPU that computes it."""

    digest: str  # See Plan.digests.


@dataclasses.dataclass(frozen=True)
class OfferedFile:
    """Any file that only another PC has."""


@dataclasses.dataclass(frozen=True)
class OtherRoute:
    """The first run of a restarted prompt, whose results the second run has stored under its own keys."""


Source = files.Reference | Helper | Computation | OfferedFile | OtherRoute


def list_computations(plan: Plan) -> dict[str, Computation]:
    """Returns the nodes of a plan that compute with a model or may be costly. Loaders and LoRAs are not among them."""
    job = plan.find_job() or NO_JOB
    split = plan.find_split()
    holders = {node for node, _ in plan.objects}
    users = set(filter(plan.takes_model, {*filter(job.runs, job.child_prompt), *(split.nodes if split else ())}))
    return {node: Computation(plan.digests[node]) for node in (users - holders) | plan.sampled | job.adoptable}


class PromptSources:
    """Collects the sources of the nodes of one prompt while it runs."""

    def __init__(self) -> None:
        self._own: dict[str, set[Source]] = collections.defaultdict(set)  # By node, without its ancestors' sources.

    def add(self, nodes: Iterable[str], sources: Collection[Source]) -> None:
        for node in nodes:
            self._own[node].update(sources)

    def add_plan(self, prompt: graph.Prompt, plan: Plan) -> None:
        """prompt is the user's."""
        missing = set(map(offers.to_reference, plan.missing_files))
        for node, value in prompt.items():
            references = files.list_references(value["inputs"].values())
            self._own[node].update(references, [OfferedFile()] if references & missing else [])
        self.add((plan.find_job() or NO_JOB).missing_loaders, [OfferedFile()])
        for node, computation in list_computations(plan).items():
            self._own[node].add(computation)

    def find(self, node: str) -> set[Source]:
        return self._own.get(node, set())


class CacheSources:
    """Only ComfyUI's execution thread uses it."""

    def __init__(self) -> None:
        self._sources: dict[Any, frozenset[Source]] = {}  # By the keys of ComfyUI's cache.

    def record(self, prompt: graph.Prompt, own: PromptSources, find_key: Callable[[str], Any]) -> None:
        """Is called after a prompt. prompt is the one that has run, which may be rewritten."""
        keyed_as = prompt.keyed_as if isinstance(prompt, graph.Rewritten) else {}
        unconnected = prompt.cache_keys if isinstance(prompt, graph.Rewritten) else {}
        found: dict[str, frozenset[Source]] = {}
        for node in graph.ancestors(prompt, prompt.keys() - unconnected.keys(), lambda node: node not in prompt):
            if node not in prompt:  # ComfyUI accepts a broken link in a node that no output needs.
                continue
            key = find_key(node)
            inherited = (found.get(source, frozenset()) for source, _ in graph.links(prompt[node]).values())
            known = self._sources.get(key, frozenset())
            found[node] = known.union(own.find(node), own.find(keyed_as.get(node, node)), *inherited)
            self._sources[key] = found[node]

    def discard(self, keys: Iterable[Any], source: Source) -> None:
        for key in self._sources.keys() & keys:
            self._sources[key] -= {source}

    def keep_only(self, keys: Iterable[Any]) -> None:
        self._sources = {key: self._sources[key] for key in keys if key in self._sources}

    def is_current(self, key: Any, outdated: Collection[Source]) -> bool:
        """Returns False for an unknown key too, such as that of a prompt in flight or of an expanded node."""
        return key in self._sources and self._sources[key].isdisjoint(outdated)
