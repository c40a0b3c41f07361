# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which nodes of a prompt a child process runs. It imports nothing of ComfyUI.

The child runs the samplers of the cluster's models, the nodes before them, and the nodes after them up to the first
one that must stay in ComfyUI. A node that needs a local model stays in ComfyUI. If a sampler needs the output of such
a node, ComfyUI computes that output and sends it to the child.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
from collections.abc import Callable, Iterable
from typing import Any

Prompt = dict[str, dict[str, Any]]  # by node id, in the format of ComfyUI's API

MODEL_LOADER = "DistorchLoadDiffusionModel"
INPUT_NODE = "DistorchLookaheadInput"  # replaces a node whose outputs ComfyUI sends to the child
PARALLEL_STEPS = {"DistorchParallelSteps", "DistorchStepParallelSampler"}
# Types whose values can be sent between processes, and types of small objects that each process builds itself.
DATA_TYPES = {"LATENT", "IMAGE", "MASK", "CONDITIONING", "SIGMAS", "AUDIO", "INT", "FLOAT", "STRING", "BOOLEAN"}
LIGHT_TYPES = {"NOISE", "SAMPLER", "VIDEO", "COMBO", "DISTORCH_WORKLOAD", "HOOKS", "HOOK_KEYFRAMES", "TIMESTEPS_RANGE"}
CHECKPOINT_HOOKS = {"CreateHookModelAsLora", "CreateHookModelAsLoraModelOnly"}  # their HOOKS hold a whole local model
MODEL_TYPES = {"MODEL", "GUIDER"}
# Nodes whose first output does not depend on their input "clip", which may be None.
LORA_LOADERS = {"LoraLoader", "LoraLoaderBypass"}
MERGING_CLASSES = re.compile("lora|merge", re.IGNORECASE)  # matches the nodes that change the weights of a MODEL
ADDED_MODEL_TYPES = {"CONTROL_NET", "MODEL_PATCH"}  # their weights join a recorded model's deployment
DEFAULT_STEPS = 20
LIST_FILE = "distorch-lookahead.txt"  # in ComfyUI's user directory: one allowed node class or pack on each line


@dataclasses.dataclass(frozen=True)
class NodeClass:
    outputs: tuple[str, ...]  # types
    is_allowed: bool = True  # it has no side effects, so it may run before its prompt's turn
    is_unknown: bool = False  # it belongs to another pack and is not on the user's list, so it may patch ComfyUI
    is_ours: bool = False  # the models that it loads are on the cluster
    is_lazy: bool = False  # it decides at run time which inputs it needs


@dataclasses.dataclass(frozen=True)
class Plan:
    """How one prompt is divided between ComfyUI and a child. It has no results if nothing can be sampled ahead."""

    digests: dict[str, str]  # by node id; each covers a node's class, inputs and ancestors, but not their files
    loaders: dict[str, frozenset[str]]  # by sampler: the nodes that load its models on the cluster
    models: frozenset[str]  # the digests of those nodes
    weights: frozenset[str]  # the digests of the LoRAs, merges and ControlNets of those models
    kind: str  # equal for prompts that take equally long
    steps: int  # estimated, of all samplers
    forwards_per_step: int
    steps_at_once: int  # 2 if a sampler may finish its steps in pairs
    has_one_class: bool  # a loader forbids other numerics classes
    results: tuple[str, ...]  # nodes whose outputs the child sends to ComfyUI
    inputs: tuple[str, ...]  # nodes whose outputs ComfyUI sends to the child
    child_prompt: Prompt
    key: str  # equal for prompts with the same results
    obstacle: str  # names the node that prevents all results, or is empty

    @property
    def is_empty(self) -> bool:
        return not self.digests

    @property
    def sampler_digests(self) -> set[str]:
        return {self.digests[node] for node in self.loaders}


def is_link(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and isinstance(value[0], str) and isinstance(value[1], int)


def links(node: dict[str, Any]) -> dict[str, tuple[str, int]]:
    """Returns the source node and socket of each linked input."""
    return {name: (value[0], value[1]) for name, value in node["inputs"].items() if is_link(value)}


def ancestors(prompt: Prompt, roots: Iterable[str], is_leaf: Callable[[str], bool] = lambda _: False) -> list[str]:
    """Returns roots and their ancestors, each after its own ancestors. It does not follow the inputs of a leaf."""
    order, seen = [], set()
    stack = [(root, False) for root in sorted(roots)]
    while stack:
        node, is_complete = stack.pop()
        if is_complete:
            order.append(node)
        elif node not in seen:
            seen.add(node)
            stack.append((node, True))
            if not is_leaf(node):
                stack.extend((source, False) for source, _ in links(prompt[node]).values())
    return order


def find_cluster_loaders(prompt: Prompt) -> Prompt:
    """Returns this pack's loaders that need no other node."""
    return {node: value for node, value in prompt.items() if value["class_type"].startswith("DistorchLoad") and not links(value)}


def describe_node(prompt: Prompt, node: str) -> str:
    return f"node {node} ({prompt[node]['class_type']})"


def make_plan(prompt: Prompt, outputs: Iterable[str], classify: Callable[[str], NodeClass]) -> Plan:
    """Returns the plan of a validated prompt. outputs are the ids of the output nodes that it runs."""
    return _Planner(prompt, list(outputs), classify).plan()


def make_empty_plan(obstacle: str) -> Plan:
    """Returns the plan of a prompt that cannot be analysed, so that ComfyUI computes all of it."""
    return dataclasses.replace(make_plan({}, [], lambda _: NodeClass(())), obstacle=obstacle)


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


class _Planner:
    def __init__(self, prompt: Prompt, outputs: list[str], classify: Callable[[str], NodeClass]) -> None:
        self.prompt = prompt
        self.order = ancestors(prompt, outputs)
        self.classes = {node: classify(prompt[node]["class_type"]) for node in self.order}
        self.needed = set(ancestors(prompt, outputs, lambda node: self.classes[node].is_lazy))
        self.digests: dict[str, str] = {}
        self.loaders: dict[str, frozenset[str]] = {}  # of the cluster's MODELs that reach a node
        self.samplers: list[str] = []
        self.sampled: set[str] = set()  # samplers and their descendants
        self.blocked: dict[str, str] = {}  # nodes that cannot run before their turn, with the reason
        self.local: dict[tuple[str, int], str] = {}  # outputs that need a local model, with its loader
        for node in self.order:
            self.trace(node)
            self.place(node)

    def input_types(self, node: str) -> dict[str, str]:
        """Returns the type of each linked input. Nodes with a variable number of outputs declare fewer than they have."""
        sources = links(self.prompt[node]).items()
        return {name: dict(enumerate(self.classes[source].outputs)).get(socket, "*") for name, (source, socket) in sources}

    def trace(self, node: str) -> None:
        """Records a node's digest, its models and its relation to the samplers."""
        sources, types, outputs = links(self.prompt[node]), self.input_types(node), set(self.classes[node].outputs)
        linked = {name: [self.digests[source], socket] for name, (source, socket) in sources.items()}
        self.digests[node] = _digest([self.prompt[node]["class_type"], {**self.prompt[node]["inputs"], **linked}])
        carriers = [sources[name][0] for name, kind in types.items() if kind in MODEL_TYPES or _is_wildcard(kind)]
        self.loaders[node] = frozenset().union(*(self.loaders[source] for source in carriers))
        if self.classes[node].is_ours and "MODEL" in outputs and self.prompt[node]["class_type"] not in PARALLEL_STEPS:
            self.loaders[node] = frozenset([node])
        is_sampler = self.loaders[node] and outputs & {"LATENT", "IMAGE"} and not outputs & MODEL_TYPES
        if is_sampler:
            self.samplers.append(node)
        if is_sampler or any(source in self.sampled for source, _ in sources.values()):
            self.sampled.add(node)

    def place(self, node: str) -> None:
        """Records whether a node is blocked, or needs a local model."""
        sources, types = links(self.prompt[node]), self.input_types(node)
        reason = next((self.blocked[source] for source, _ in sources.values() if source in self.blocked), "")
        if reason or not self.classes[node].is_allowed:
            self.blocked[node] = reason or f"{describe_node(self.prompt, node)} is not allowed in {LIST_FILE}"
            return
        objects = {n: self.local[link] for n, link in sources.items() if link in self.local and types[n] not in DATA_TYPES}
        loader = node if self.is_local_loader(node) else next(iter(objects.values()), None)
        if loader is None:
            return
        if node in self.sampled:
            self.blocked[node] = f"{describe_node(self.prompt, loader)} loads a model in ComfyUI that the sampler needs"
        elif self.prompt[node]["class_type"] in LORA_LOADERS and list(objects) == ["clip"]:
            self.local[node, 1] = loader
        else:
            self.local.update({(node, socket): loader for socket in range(len(self.classes[node].outputs))})

    def is_local_loader(self, node: str) -> bool:
        """Returns whether a node makes a new object out of plain data alone, or is named as a loader of one."""
        if self.prompt[node]["class_type"] in CHECKPOINT_HOOKS:
            return True
        objects = set(self.input_types(node).values()) - DATA_TYPES - LIGHT_TYPES
        made = {kind for kind in self.classes[node].outputs if not _is_wildcard(kind)} - DATA_TYPES - LIGHT_TYPES
        is_loader = not objects or "Load" in self.prompt[node]["class_type"]
        return is_loader and bool(made - objects) and not self.classes[node].is_ours

    def changes_weights(self, node: str) -> bool:
        """Returns whether a node changes the weights of a diffusion model on the cluster, or loads further ones for it."""
        outputs = set(self.classes[node].outputs)
        if "MODEL" in outputs:
            return bool(self.loaders[node] and MERGING_CLASSES.search(self.prompt[node]["class_type"]))
        return self.classes[node].is_ours and bool(outputs & ADDED_MODEL_TYPES)

    def find_results(self) -> list[str]:
        """Returns the samplers that the child runs, and the last nodes after them whose outputs are data."""
        runnable = (self.sampled & self.needed) - set(self.blocked)
        data = {node for node in runnable if set(self.classes[node].outputs) <= DATA_TYPES}
        staying = [node for node in self.order if node not in runnable and node in self.needed]
        reached = ancestors(self.prompt, staying, lambda node: node in data)
        wanted = data & {*reached, *self.samplers}
        return [node for node in self.order if node in wanted]

    def make_child_prompt(self, results: list[str]) -> Prompt:
        nodes: Prompt = {}
        for node in self.order:
            name, inputs = self.prompt[node]["class_type"], dict(self.prompt[node]["inputs"])
            if (node, 0) in self.local:
                name, inputs = INPUT_NODE, {}
            elif (node, 1) in self.local:
                inputs["clip"] = None
            nodes[node] = {"class_type": name, "inputs": inputs}
        return {node: nodes[node] for node in ancestors(nodes, results)}

    def count_steps(self, sampler: str) -> int:
        inputs = self.prompt[sampler]["inputs"]
        schedule = ancestors(self.prompt, [inputs["sigmas"][0]]) if is_link(inputs.get("sigmas")) else [sampler]
        steps = self.find_number(schedule, "steps", DEFAULT_STEPS)
        end = min(steps, self.find_number([sampler], "end_at_step", steps))
        return max(1, int(end - self.find_number([sampler], "start_at_step", 0)))

    def find_number(self, nodes: Iterable[str], name: str, default: float) -> float:
        """Returns the largest constant that nodes have for an input."""
        found = [self.prompt[node]["inputs"].get(name) for node in nodes]
        return max((value for value in found if isinstance(value, (int, float))), default=default)

    def plan(self) -> Plan:
        results = self.find_results()
        samplers = [node for node in self.samplers if node in results] or self.samplers
        loaders = sorted({loader for node in self.samplers for loader in self.loaders[node]})
        settings = [self.prompt[loader]["inputs"] for loader in loaders]
        obstacle = next((self.blocked[node] for node in self.samplers if node in self.blocked and not results), "")
        if results and (beside := [node for node in self.order if self.classes[node].is_unknown and node not in self.sampled]):
            # ComfyUI may run it before the sampler, but after the child's result has been accepted.
            results, obstacle = [], f"{describe_node(self.prompt, beside[0])} is not allowed in {LIST_FILE}"
        if pinned := [loader for loader, inputs in zip(loaders, settings) if inputs.get("run_on")]:
            results, obstacle = [], f"{describe_node(self.prompt, pinned[0])} chooses a PC in run_on"
        child_prompt = self.make_child_prompt(results)
        models = frozenset(self.digests[loader] for loader in loaders)
        conditions = 1 if self.find_number(self.order, "cfg", 1) == 1 else 2
        return Plan(
            digests=self.digests,
            loaders={node: self.loaders[node] for node in samplers},
            models=models,
            weights=frozenset(self.digests[node] for node in self.order if self.changes_weights(node)),
            kind=_digest([sorted(models), conditions, [_sizes(self.prompt[node]) for node in self.order]]),
            steps=sum(map(self.count_steps, samplers)),
            forwards_per_step=conditions * int(self.find_number(self.order, "batch_size", 1)),
            steps_at_once=2 if any(_enables_parallel_steps(self.prompt[node]) for node in self.order) else 1,
            has_one_class=any(inputs.get("numerics") == "one" for inputs in settings),
            results=tuple(results),
            inputs=tuple(node for node, value in child_prompt.items() if value["class_type"] == INPUT_NODE),
            child_prompt=child_prompt,
            key=_digest([[node, self.digests[node]] for node in child_prompt]),
            obstacle=obstacle,
        )


def _enables_parallel_steps(node: dict[str, Any]) -> bool:
    return node["class_type"] in PARALLEL_STEPS and bool(node["inputs"].get("enabled", True))


def _is_wildcard(kind: str) -> bool:
    return kind == "*" or "MATCHTYPE" in kind


def _sizes(node: dict[str, Any]) -> list[Any]:
    """Returns the class of a node and the inputs that affect its duration: whole numbers other than seeds."""
    inputs = node["inputs"].items()
    sizes = {name: value for name, value in inputs if isinstance(value, int) and "seed" not in name}
    return [node["class_type"], node["inputs"].get("sampler_name"), sizes]
