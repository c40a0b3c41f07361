# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses the nodes that Check with my workflow repeats. It imports nothing of ComfyUI."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable

from ..errors import ClusterError
from ..prompts import graph, plan
from ..prompts.dataflow import Catalog
from ..prompts.graph import Link, Prompt, ancestors, links
from ..prompts.moves import place_loader
from ..prompts.plan import Mode, Plan
from ..prompts.planner import make_plan
from ..prompts.sockets import RESULT_TYPES


@dataclasses.dataclass(frozen=True)
class Repetition:
    """The nodes from the model loaders to one image.

    Their other inputs, such as encoded texts, come from the local run.
    """

    prompt: Prompt  # without disabled branches
    plan: Plan
    image: Link
    nodes: frozenset[str]

    @property
    def samplers(self) -> frozenset[str]:
        return self.nodes.intersection(self.plan.loaders)

    def list_unknown_classes(self) -> list[str]:
        """Returns the classes that may have side effects. They are repeated only with the user's consent."""
        return sorted(
            {
                self.prompt[node]["class_type"]
                for node in self.nodes - self.plan.movable.keys()
                if not self.plan.classes[node].is_pure
            }
        )

    def find_obstacle(self) -> str:
        """Names a node that must never run twice, or returns ""."""
        for node in sorted(self.nodes - self.plan.movable.keys()):
            kind, name = self.plan.classes[node], graph.describe_node(self.prompt, node)
            if kind.obstacle or kind.is_output and not kind.is_pure:
                return f"{name} {kind.obstacle or 'saves or shows a result'}, so it cannot run twice"
        return ""

    def list_model_loaders(self) -> list[str]:
        """Returns the loaders of the diffusion models."""
        return sorted({loader for node in self.samplers for loader in self.plan.loaders[node]})

    def uses_model(self, node: str) -> bool:
        """Returns whether a node samples, decodes or upscales with a model."""
        takes_model = not self.plan.objects.isdisjoint(links(self.prompt[node]).values())
        return (
            takes_model and node in self.plan.sampled and not RESULT_TYPES.isdisjoint(self.plan.classes[node].outputs)
        )

    def place(self, mode: Mode, excludes: Collection[str]) -> Prompt:
        """Returns the prompt with the same loaders that Run on or Also share single images would use."""
        replaced = {node: plan.replace_loader(self.prompt, node, self.plan.movable) for node in self.nodes}
        placed = {
            node: place_loader(replaced[node], excludes, mode is Mode.SHARED)
            for node in self.nodes & self.plan.movable.keys()
        }
        return {**self.prompt, **replaced, **placed}


def choose_repetition(prompt: Prompt, outputs: Iterable[str], catalog: Catalog) -> Repetition:
    """Chooses the first image after the last sampler, or an earlier one that needs fewer unknown nodes.

    It raises ClusterError.
    """
    outputs, prompt = list(outputs), graph.drop_disabled_branches(prompt)
    used = {node: prompt[node] for node in ancestors(prompt, outputs)}
    if plan.find_cluster_node(used):
        raise ClusterError(
            'this workflow has distorch\'s loaders, so ComfyUI cannot run it alone; use "Move loaders back" first'
        )
    found = make_plan(prompt, outputs, catalog, Mode.OTHER_PCS)
    if not found.find_split():
        raise ClusterError(f"{found.split}; check with another workflow")
    for file, pcs in found.remote_files.items():
        raise ClusterError(
            f"{file} is only on {' and '.join(pcs)}, so ComfyUI cannot run this workflow alone; "
            "copy that file to this PC"
        )
    sources = sorted({link for value in used.values() for link in links(value).values()})
    images = [
        (node, socket) for node, socket in sources if found.classes[node].outputs[socket : socket + 1] == ("IMAGE",)
    ]
    candidates = [Repetition(used, found, image, _find_repeated(used, found, image[0])) for image in images]
    if not (candidates := [candidate for candidate in candidates if candidate.samplers]):
        raise ClusterError("this workflow decodes no image; add VAE Decode and Preview Image after its sampler")
    best = min(
        candidates,
        key=lambda c: (bool(c.find_obstacle()), len(c.list_unknown_classes()), -len(c.samplers), len(c.nodes)),
    )
    if obstacle := best.find_obstacle():
        raise ClusterError(f"{obstacle}; bypass it, or check with another workflow")
    return best


def _find_repeated(used: Prompt, found: Plan, last: str) -> frozenset[str]:
    """Follows the links that carry a sampler's result or a replaced model. used has each node after its ancestors."""
    moved = set(found.movable)

    def carries_model(link: Link) -> bool:
        node, socket = link
        return node in moved and link in found.objects and found.classes[node].outputs[socket : socket + 1] != ("CLIP",)

    for node, value in used.items():
        if any(map(carries_model, links(value).values())):
            moved.add(node)
    repeated = {last}
    for node in reversed(used):
        if node in repeated:
            repeated.update(
                link[0] for link in links(used[node]).values() if link[0] in found.sampled or carries_model(link)
            )
    return frozenset(repeated)
