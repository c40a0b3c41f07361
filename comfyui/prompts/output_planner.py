# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plans a direct job that runs all costly nodes of a prompt. It imports nothing of ComfyUI.

Such a job runs the user's own nodes, so the plan needs no table of loaders. It guesses the costly nodes from their
sockets and inputs. The child then observes which of them use its GPU.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Collection, Container

from . import graph, moves
from .graph import Node, Prompt, ancestors, links
from .job_planner import (
    DATA_TYPES,
    FAILS_IN_CHILD,
    LIGHT_TYPES,
    LOOP_TYPE,
    RESULT_TYPES,
    TENSOR_TYPES,
    WEIGHT_TYPES,
    Catalog,
    JobPlanner,
    is_bundle,
)
from .moves import Move
from .plan import INPUT_NODE, Mode, Plan, is_chained, make_stand_in

MODEL_WORD = re.compile("model|ckpt|checkpoint|unet|detector", re.IGNORECASE)  # In the name of an input or a type.
SAMPLING_INPUT = re.compile("seed|steps")
CODE_TYPES = {"SAMPLER", "NOISE", *WEIGHT_TYPES}
ENCODER_TYPES = {"CLIP", "VAE"}


def make_plan(
    prompt: Prompt, outputs: list[str], catalog: Catalog, failing: Container[str], offered: Collection[str] = ()
) -> Plan:
    """prompt has each node after its ancestors. Without a sampler, the costly nodes take the samplers' role."""
    planner = _OutputPlanner(prompt, outputs, catalog, failing, ())
    if not planner.samplers:
        planner = _OutputPlanner(prompt, outputs, catalog, failing, set(filter(planner.justifies_job, planner.order)))
    planner.offered = frozenset(offered)
    planner.keep_shared_models()
    return planner.plan()


class _OutputPlanner(JobPlanner):
    def __init__(
        self, prompt: Prompt, outputs: list[str], catalog: Catalog, failing: Container[str], main: Collection[str]
    ) -> None:
        """main has further nodes that count as samplers."""
        self.main = main
        super().__init__(prompt, outputs, catalog, Mode.OTHER_PCS, {}, failing, {})

    def is_on_cluster(self, loader: str) -> bool:
        """The loaders are only known after tracing, which measures the files of all nodes."""
        return loader in self.moves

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

    def makes_data(self, node: str) -> bool:
        """Returns whether another node uses a tensor or a text of this one."""
        return not self.list_used_types(node).isdisjoint((*TENSOR_TYPES, "STRING"))

    def is_sampler(self, node: str) -> bool:
        """A wrapper's sampler has its own type of model."""
        kind = self.classes[node]
        has_other_model = any(model.type not in WEIGHT_TYPES for model in self.taken[node])
        is_wrapper = (
            has_other_model and "LATENT" in kind.outputs and not is_bundle(self.prompt[node], set(kind.outputs))
        )
        is_wrapper = is_wrapper and any(map(SAMPLING_INPUT.search, self.prompt[node]["inputs"]))
        return node in self.main or is_wrapper or super().is_sampler(node)

    def is_likely_costly(self, node: str) -> bool:
        """Returns whether a node makes data with a model that it receives or loads."""
        if node in self.samplers or is_chained(self.prompt[node]):
            return True
        if is_bundle(self.prompt[node], set(self.classes[node].outputs)):
            return False
        has_model = bool(self.taken[node]) or self.has_own_model(node) and self.takes_tensor(node)
        return has_model and self.makes_data(node)

    def justifies_job(self, node: str) -> bool:
        """A lone encoding or decoding takes less time than loading its model on another GPU."""
        only_encodes = bool(self.taken[node]) and all(model.type in ENCODER_TYPES for model in self.taken[node])
        results = {"STRING"} if only_encodes else {"STRING", "MASK", *RESULT_TYPES}
        has_result = not results.isdisjoint(self.list_used_types(node))
        return has_result and self.is_likely_costly(node) and not self.classes[node].is_output

    def is_adoptable(self, node: str) -> bool:
        kind = self.classes[node]
        if node in self.samplers:
            return True
        if kind.is_output:
            return False
        if not WEIGHT_TYPES.isdisjoint(self.list_used_types(node)):
            return self.is_encoding_patch(node) or self.is_computing_patch(node) and node in self.skippable_patches
        if self.is_loader(node) and not self.makes_data(node) and "load" in self.prompt[node]["class_type"].lower():
            return False  # ComfyUI caches an adoptable node once for each GPU, and would hold its model twice.
        may_load = not kind.is_builtin and (self.takes_tensor(node) or self.has_own_model(node))
        return may_load or bool(self.taken[node])

    def is_encoding_patch(self, node: str) -> bool:
        """Returns whether a node that returns a model also encodes a text, which another GPU rounds differently."""
        taken = {self.type_of(*link) for link in links(self.prompt[node]).values()}
        encodes = "CLIP" in taken and "CONDITIONING" in self.list_used_types(node) - taken
        return encodes and not self.classes[node].is_lazy

    def is_computing_patch(self, node: str) -> bool:
        """Returns whether a pack's node may encode a tensor for a model that it returns, as an IPAdapter does.

        A pipe has the same sockets, but no setting of its own.
        """
        kind = self.classes[node]
        has_setting = not all(map(graph.is_link, self.prompt[node]["inputs"].values()))
        patches = "MODEL" in self.list_used_types(node) and any(model.type == "MODEL" for model in self.taken[node])
        is_pack_code = not kind.is_builtin and not kind.is_lazy and not kind.is_output
        return is_pack_code and patches and has_setting and self.takes_tensor(node) and node not in self.sampled

    @functools.cached_property
    def skippable_patches(self) -> set[str]:
        """The nodes of which ComfyUI needs neither the models that they return nor those that they may change.

        ComfyUI caches an adoptable node once for each GPU, so a patch that it had to repeat would hold its weights
        twice. Read it only after keep_shared_models.
        """
        in_job = self.list_job_nodes()
        used_outside = {model for node in self.order if node not in in_job for model in self.list_used_models(node)}
        needed: set[str] = set()
        for node in reversed(self.order):  # Each node comes before its ancestors.
            kind = self.classes[node]
            is_own = kind.is_builtin and not kind.is_lazy and not kind.is_output
            is_skipped = node in in_job and (is_own or self.is_likely_costly(node) or self.is_computing_patch(node))
            if node in needed or not is_skipped:
                needed.update(link[0] for link in links(self.prompt[node]).values() if self.find_models(*link))
        return {node for node in self.order if node not in needed and used_outside.isdisjoint(self.taken[node])}

    def place(self, node: str) -> None:
        reason = self.find_own_obstacle(node, is_local_loader=False)
        if reason and self.is_sent_by_comfyui(node):
            self.inputs[node] = f"{graph.describe_node(self.prompt, node)} {reason}"
        elif reason:
            self.blocked.setdefault(node, f"{graph.describe_node(self.prompt, node)} {reason}")
        elif reason := self.find_blocked_input(node):
            self.blocked.setdefault(node, reason)

    def is_sent_by_comfyui(self, node: str) -> bool:
        """Returns whether the job waits for a node that no child can run, such as the loader of an upload."""
        is_before_samplers = node in self.needed and node not in self.sampled
        is_for_sampling = any((node, socket) in self.sampling_links for socket in self.sockets[node])
        return is_before_samplers and is_for_sampling and not self.needs_model(node) and self.has_only_data(node)

    def find_own_obstacle(self, node: str, is_local_loader: bool) -> str:
        kind = self.classes[node]
        if any((node, socket) in self.sampling_links for socket in kind.local_sockets):
            return "has an output that only ComfyUI can read"
        return kind.obstacle or (FAILS_IN_CHILD if self.prompt[node]["class_type"] in self.failing else "")

    def is_target(self, node: str) -> bool:
        if node not in self.needed or node in self.blocked or node in self.inputs:
            return False
        if self.classes[node].is_output:
            return node in self.samplers
        if self.is_lazy(node) and node in self.after_optional_sampler:
            return True
        return self.is_likely_costly(node)

    def list_showing(self, adoptable: Collection[str]) -> list[str]:
        """A child returns a sampler's previews with its outputs."""
        return []

    def list_job_nodes(self) -> set[str]:
        needed = ancestors(self.prompt, filter(self.is_target, self.order), self.inputs.__contains__)
        return set(needed) - self.blocked.keys() - self.inputs.keys()

    def keep_shared_models(self) -> None:
        """Leaves a pack's costly node to ComfyUI if a node outside the job gets one of its models."""
        while shared := self.list_sharing(self.list_job_nodes()):
            for node, user in shared:
                names = [graph.describe_node(self.prompt, each) for each in (node, user)]
                self.blocked[node] = f"{names[0]} shares a model with {names[1]}, which runs in ComfyUI"
            for node in self.order:
                self.place(node)

    def list_skippable_loaders(self, loaders: set[str], in_job: Container[str]) -> frozenset[str]:
        """Returns the loaders of models that only the job needs, of a pack's own type and from a named file."""
        needed: set[str] = set()
        for node in self.order:
            kind = self.classes[node]
            if node not in in_job or kind.is_lazy or kind.is_output or not WEIGHT_TYPES.isdisjoint(kind.outputs):
                needed.update([node], (model.loader for model in self.taken[node]))
        unneeded = (node for node in loaders - needed - self.sampled if node in in_job)
        return frozenset(node for node in unneeded if self.sizes[node] and not self.makes_data(node))

    def find_diffusion_loaders(self, node: str) -> frozenset[str]:
        """A sampler without a MODEL counts all its loaders, or itself if it loads its own model."""
        if (found := super().find_diffusion_loaders(node)) or node not in self.samplers:
            return found
        return frozenset(model.loader for model in self.taken[node]) or frozenset([node])

    def identify_loader(self, node: str) -> str:
        """The models of a loader do not depend on its other work, such as encoding a text."""
        if not TENSOR_TYPES.intersection(self.classes[node].outputs) and not self.takes_tensor(node):
            return self.digests[node]
        return graph.digest([self.prompt[node]["class_type"], self.name_model(node)])

    def make_child_node(self, node: str) -> Node:
        """Only a lazy node can have a blocked input."""
        if reason := self.inputs.get(node) or self.blocked.get(node):
            return make_stand_in(INPUT_NODE, reason=reason)
        return graph.with_inputs(self.prompt[node], {})

    def resolve_constants(self, node: str) -> Node:
        return self.make_child_node(node)

    def find_fallback_obstacle(self) -> str:
        """A pack's loop may repeat any node. ComfyUI's own loops repeat only the nodes after their start."""
        loops = (node for node in self.order if any(map(LOOP_TYPE.search, self.classes[node].outputs)))
        return next((f"{graph.describe_node(self.prompt, node)} begins a loop" for node in loops), "")

    def has_pack_work(self, node: str) -> bool:
        """Returns whether a pack's node computes with a model, loads one, or makes an object such as a sampler."""
        used = self.list_used_types(node)
        only_patches = bool(self.taken[node]) and used.isdisjoint(CODE_TYPES - WEIGHT_TYPES)
        is_known = only_patches or moves.has_replacement(self.prompt[node]["class_type"])
        makes_code = not is_known and not used.isdisjoint(CODE_TYPES)
        is_costly = self.is_likely_costly(node) or self.is_computing_patch(node)
        return not self.classes[node].is_builtin and (makes_code or is_costly)

    def may_hide_model(self, node: str) -> bool:
        """Returns whether only running a pack's node shows its cost. A depth estimator has the sockets of a blur."""
        kind = self.classes[node]
        return not kind.is_builtin and not kind.is_pure and self.is_adoptable(node) and self.makes_data(node)

    def explain_staying_node(self) -> str:
        """Returns why the first costly node outside the job stays in ComfyUI, or ""."""
        staying = (node for node in self.order if node in self.blocked and node in self.needed)
        return next((self.blocked[node] for node in staying if self.is_likely_costly(node)), "")

    def plan(self) -> Plan:
        loaders = {loader for node in self.samplers for loader in self.find_diffusion_loaders(node)}
        self.moves = {
            node: Move(name=self.name_model(node)) for node in self.order if node in loaders or self.is_loader(node)
        }
        planned = super().plan()
        in_job = planned.child_prompt.keys() - self.blocked.keys() - self.inputs.keys()
        if planned.loaders.keys().isdisjoint(in_job):
            return Plan(obstacle=planned.obstacle)
        return dataclasses.replace(
            planned,
            has_unknown_work=any(self.has_pack_work(node) or self.may_hide_model(node) for node in in_job),
            skippable_loaders=self.list_skippable_loaders(loaders, in_job),
            obstacle=self.explain_staying_node(),
        )
