# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Follows the models and the samplers' results through a prompt, in one pass. It imports nothing of ComfyUI.

It guesses each node's role from its sockets and inputs, so it needs no list of loaders or samplers.
"""

from __future__ import annotations

import collections
import dataclasses
import re
from collections.abc import Container, Mapping
from typing import NamedTuple, Protocol

from . import graph, moves
from .graph import Link, Node, Prompt, ancestors, links
from .plan import LOADER_PREFIX, NodeClass, is_chained
from .refusals import Obstacle, Refusal
from .sockets import DATA_TYPES, LIGHT_TYPES, LOOP_TYPE, RESULT_TYPES, TENSOR_TYPES, WEIGHT_TYPES

CONDITIONING_MODEL_TYPES = {"CONTROL_NET", "GLIGEN"}  # A CONDITIONING holds these models.
ENCODER_TYPES = {"CLIP", "VAE"}
MODEL_WORD = re.compile("model|ckpt|checkpoint|unet|detector", re.IGNORECASE)  # In the name of an input or a type.
SAMPLING_INPUT = re.compile("seed|steps")


class Catalog(Protocol):
    def classify(self, name: str) -> NodeClass: ...

    def measure_models(self, node: Node) -> int:
        """Returns the bytes of the model files that a node names, other than LoRAs."""

    def describe_host(self) -> moves.Host: ...


class Model(NamedTuple):
    """A model that a value holds."""

    loader: str
    type: str


class Dataflow:
    """In a prompt without a sampler, the other costly nodes count as samplers."""

    def __init__(self, prompt: Prompt, outputs: list[str], catalog: Catalog) -> None:
        """prompt has each node after its ancestors."""
        self.prompt = graph.drop_disabled_branches(prompt)
        self.catalog = catalog
        self.classes = {node: _classify(catalog, value) for node, value in prompt.items()}
        self.order = ancestors(self.prompt, outputs)  # The enabled nodes.
        self.needed = set(ancestors(self.prompt, outputs, self.is_lazy))  # They run whatever lazy nodes choose.
        self.sources = {node: list(links(value).values()) for node, value in self.prompt.items()}
        self.sockets: dict[str, set[int]] = collections.defaultdict(set)  # The used ones, by node.
        self.digests: dict[str, str] = {}
        self.taken: dict[str, frozenset[Model]] = {}  # The models in a node's inputs.
        self.sizes: dict[str, int] = {}  # The bytes of the local model files that a node names.
        self.looped: dict[str, str] = {}  # The nodes in or after one of ComfyUI's loops, with its first node.
        for node, value in prompt.items():
            for source, socket in links(value).values():
                self.sockets[source].add(socket)
            self._trace(node)
        self.samplers = dict.fromkeys(filter(self._is_sampler, prompt))  # An ordered set.
        if not self.samplers:
            justifying = set(filter(self._justifies_job, self.order))
            self.samplers = dict.fromkeys(node for node in prompt if node in justifying)
        self.sampled = graph.find_dependents(self.prompt, prompt, self.samplers.__contains__)

    def _trace(self, node: str) -> None:
        value = self.prompt[node]
        linked = {name: [self.digests[source], socket] for name, (source, socket) in links(value).items()}
        self.digests[node] = graph.digest([value["class_type"], {**value["inputs"], **linked}])
        self.taken[node] = frozenset().union(*(self.find_models(*link) for link in self.sources[node]))
        self.sizes[node] = 0 if self.is_cluster_loader(node) else self.catalog.measure_models(value)
        starts = [self.looped[source] for source, _ in self.sources[node] if source in self.looped]
        if starts or self.classes[node].begins_loop:
            self.looped[node] = starts[0] if starts else node

    def refuse(self, obstacle: Obstacle, node: str, detail: str = "") -> Refusal:
        return Refusal(obstacle, graph.describe_node(self.prompt, node), detail)

    # The following methods are about sockets.

    def type_of(self, node: str, socket: int) -> str:
        """Nodes with a variable number of outputs declare fewer than they have."""
        outputs = self.classes[node].outputs
        return outputs[socket] if socket < len(outputs) else "*"

    def list_used_types(self, node: str) -> set[str]:
        return {self.type_of(node, socket) for socket in self.sockets[node]}

    def takes_tensor(self, node: str) -> bool:
        return any(self.type_of(*link) in TENSOR_TYPES for link in self.sources[node])

    def makes_data(self, node: str) -> bool:
        """Returns whether another node uses a tensor or a text of this one."""
        return not self.list_used_types(node).isdisjoint((*TENSOR_TYPES, "STRING"))

    def has_only_data(self, node: str) -> bool:
        is_data = (kind in DATA_TYPES or kind == "*" or "MATCHTYPE" in kind for kind in self.list_used_types(node))
        return all(is_data) and not self.passes_model(node)

    def is_lazy(self, node: str) -> bool:
        return self.classes[node].is_lazy and not graph.find_branch(self.prompt, node)

    def find_blocked_input(self, node: str, sources: list[Link], blocked: Mapping[str, Refusal]) -> Refusal | None:
        """Returns the refusal of a node's first blocked source. A lazy node may choose another one of the same type."""
        others = {self.type_of(*link) for link in sources if link[0] not in blocked} if self.is_lazy(node) else ()
        lost = (link[0] for link in sources if link[0] in blocked and self.type_of(*link) not in others)
        return next((blocked[source] for source in lost), None)

    def find_pack_loop(self) -> str:
        """Returns the first node of a pack's loop, or "". Unlike ComfyUI's own loops, it may repeat any node."""
        return next((node for node in self.order if any(map(LOOP_TYPE.search, self.classes[node].outputs))), "")

    # The following methods are about models.

    def find_models(self, node: str, socket: int) -> frozenset[Model]:
        """Returns the models that an output may hold. An unknown type, such as a pipe, may hold all of its node's.

        The pipe of a loader that also returns a MODEL holds that MODEL.
        """
        kind, taken = self.type_of(node, socket), self.taken[node]
        if kind == "CONDITIONING" and any(model.type in CONDITIONING_MODEL_TYPES for model in taken):
            return frozenset(model for model in taken if model.type in (*CONDITIONING_MODEL_TYPES, "VAE"))
        if kind in DATA_TYPES or kind in LIGHT_TYPES:
            return frozenset()
        if kind in ("CLIP", "VAE"):
            taken = frozenset(model for model in taken if model.type == kind)
        elif kind == "MODEL":
            taken = frozenset(model for model in taken if model.type != "CLIP")
        is_new = self.is_loader(node) and all(model.type != kind for model in taken)
        is_pipe = is_new and kind not in WEIGHT_TYPES and not taken and "MODEL" in self.classes[node].outputs
        return taken | {Model(node, "MODEL" if is_pipe else kind)} if is_new else taken

    def passes_model(self, node: str) -> bool:
        return any(self.find_models(node, socket) for socket in self.sockets[node])

    def takes_model_of(self, node: str, loaders: Container[str]) -> bool:
        return any(model.loader in loaders for model in self.taken[node])

    def name_model(self, node: str) -> str:
        """Returns the text of a node's first input that chooses a model, or ""."""
        inputs = self.prompt[node]["inputs"].items()
        return next((value for name, value in inputs if isinstance(value, str) and MODEL_WORD.search(name)), "")

    def has_own_model(self, node: str) -> bool:
        return self.sizes[node] > 0 or bool(self.name_model(node))

    def is_loader(self, node: str) -> bool:
        objects = set(self.classes[node].outputs) - DATA_TYPES - LIGHT_TYPES
        if not objects or self.taken[node]:
            return bool(objects) and self.sizes[node] > 0
        return self.has_own_model(node) or any(kind in WEIGHT_TYPES or MODEL_WORD.search(kind) for kind in objects)

    def is_cluster_loader(self, node: str) -> bool:
        return bool(self.prompt[node]["class_type"].startswith(LOADER_PREFIX))

    def find_diffusion_loaders(self, node: str) -> frozenset[str]:
        """Returns the loaders of the values of ComfyUI's type MODEL that a node takes."""
        return frozenset(model.loader for model in self.taken[node] if model.type == "MODEL")

    def find_samplers_loaders(self, sampler: str) -> frozenset[str]:
        """A sampler without a MODEL counts all its loaders, or itself if it loads its own model."""
        others = frozenset(model.loader for model in self.taken[sampler])
        return self.find_diffusion_loaders(sampler) or others or frozenset([sampler])

    def list_model_links(self, sampler: str) -> tuple[Link, ...]:
        """Returns the outputs from which a sampler gets its diffusion models and its ControlNets.

        ComfyUI's guiders only bundle those with texts, which a partner then need not encode.
        """
        found = []
        for link in self.sources[sampler]:
            is_guider = self.type_of(*link) == "GUIDER" and self.classes[link[0]].is_builtin
            found += self.sources[link[0]] if is_guider else [link]
        kinds = {"MODEL", "CONTROL_NET"}
        return tuple(sorted({link for link in found if any(each.type in kinds for each in self.find_models(*link))}))

    def identify_loader(self, node: str) -> str:
        """The models of a loader do not depend on its other work, such as encoding a text."""
        if not TENSOR_TYPES.intersection(self.classes[node].outputs) and not self.takes_tensor(node):
            return self.digests[node]
        return graph.digest([self.prompt[node]["class_type"], self.name_model(node)])

    # The following methods are about costly nodes.

    def _is_sampler(self, node: str) -> bool:
        """A wrapper's sampler has its own type of model."""
        kind = self.classes[node]
        outputs = kind.outputs
        if self.is_bundle(node) or kind.is_builtin and kind.is_output:
            return False
        if self.find_diffusion_loaders(node) and ("LATENT" in outputs or "IMAGE" in outputs):
            return True
        has_other_model = any(model.type not in WEIGHT_TYPES for model in self.taken[node])
        return has_other_model and "LATENT" in outputs and any(map(SAMPLING_INPUT.search, self.prompt[node]["inputs"]))

    def is_bundle(self, node: str) -> bool:
        """Returns whether a node with a sampler's types only packs or unpacks a pipe.

        A pipe may carry a seed, as rgthree's Context does. Unlike a sampler, that node has no setting of its own.
        """
        inputs, outputs = self.prompt[node]["inputs"], self.classes[node].outputs
        passes_numbers = "INT" in outputs and all(map(graph.is_link, inputs.values()))
        sampling_inputs = "sigmas" if passes_numbers else "steps|seed|sigmas"
        return "MODEL" in outputs and not any(re.search(sampling_inputs, name) for name in inputs)

    def is_likely_costly(self, node: str) -> bool:
        """Returns whether a node makes data with a model that it receives or loads."""
        if node in self.samplers or is_chained(self.prompt[node]):
            return True
        has_model = bool(self.taken[node]) or self.has_own_model(node) and self.takes_tensor(node)
        return has_model and self.makes_data(node) and not self.is_bundle(node)

    def _justifies_job(self, node: str) -> bool:
        """A lone encoding or decoding takes less time than loading its model on another GPU."""
        only_encodes = bool(self.taken[node]) and all(model.type in ENCODER_TYPES for model in self.taken[node])
        results = {"STRING"} if only_encodes else {"STRING", "MASK", *RESULT_TYPES}
        has_result = not results.isdisjoint(self.list_used_types(node))
        return has_result and self.is_likely_costly(node) and not self.classes[node].is_output


def _classify(catalog: Catalog, node: Node) -> NodeClass:
    kind = catalog.classify(node["class_type"])
    return kind if kind.is_pure_for is None or kind.is_pure_for(node) else dataclasses.replace(kind, is_pure=False)
