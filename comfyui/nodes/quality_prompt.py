# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Rewrites a prompt so that it renders with a faster method and exactly, and compares the two.

It imports nothing of ComfyUI. Nodes that do not depend on a MODEL of the cluster serve both renderings.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from ..cluster.cluster import DEPLOYMENT
from ..cluster.endpoint import coded_state
from ..errors import ClusterError
from ..prompts import moves
from ..prompts.graph import MODEL_TYPES, Prompt, ancestors, describe_node, links

TIMER, REPORT = "DistorchTimeSampling", "DistorchCompareRenderings"
PARALLEL_STEPS = "DistorchParallelSteps"
PARALLEL_CLASSES = (PARALLEL_STEPS, "DistorchStepParallelSampler")
# These inputs take state bits.
FILE_INPUTS = {moves.MODEL_LOADER: "model", **dict.fromkeys(moves.CHECKPOINT_LOADERS, "ckpt_name")}
LOADERS = (*FILE_INPUTS, "DistorchRunOnCluster")  # their first output is a MODEL of the cluster
EXACT, METHOD = "exact", "method"

Link = tuple[str, int]  # a node and one of its outputs


@dataclasses.dataclass(frozen=True)
class Method:
    state_bits: int = 0
    parallel_steps: bool = False


def rewrite(prompt: Prompt, classes: Mapping[str, Any], method: Method, key: str) -> Prompt:
    """Returns the prompt of a comparison. Its only output node has the id key, which must be new each time.

    The method comes first, so that a refusal costs no rendering. The exact side waits for its images, so that a GPU
    with memory for one model loads each variant once.
    """
    if method == Method():
        raise _refusal("choose state bits or parallel steps")
    workflow = _Workflow(prompt, classes)
    image = workflow.find_image()
    loaders = [node for node in ancestors(prompt, [image[0]]) if node in workflow.loaders]
    for node in loaders:
        _check_loader(prompt, node, method)
    nodes = {node: _without_methods(value) for node, value in prompt.items()}
    images = {side: [_copy_id(side, image[0]), image[1]] for side in (EXACT, METHOD)}
    for side, settings in ((METHOD, method), (EXACT, Method())):
        for node in workflow.dependent:
            moved = {n: [_copy_id(side, k[0]), k[1]] for n, k in links(prompt[node]).items() if workflow.differs(k)}
            nodes[_copy_id(side, node)] = _with_inputs(nodes[node], moved)
        for node in loaders:
            timer = {"model": _add_method(nodes, node, settings), "key": timer_key(key, side)}
            timer.update({"after": images[METHOD]} if side == EXACT else {}, parallel_steps=settings.parallel_steps)
            nodes[_copy_id(side, node)] = {"class_type": TIMER, "inputs": timer}
    inputs = {**images, "key": key, "name": _model_name(prompt[loaders[0]]), **dataclasses.asdict(method)}
    nodes[key] = {"class_type": REPORT, "inputs": inputs}
    return {node: nodes[node] for node in ancestors(nodes, [key])}


def timer_key(key: str, side: str) -> str:
    return f"{key}/{side}"


def _copy_id(side: str, node: str) -> str:
    return f"{node}-{side}"


def _refusal(text: str) -> ClusterError:
    return ClusterError(f"cannot compare: {text}", "bad_request")


def _with_inputs(node: dict[str, Any], inputs: dict[str, Any]) -> dict[str, Any]:
    return {**node, "inputs": {**node["inputs"], **inputs}}


def _without_methods(node: dict[str, Any]) -> dict[str, Any]:
    if node["class_type"] in PARALLEL_CLASSES:
        return _with_inputs(node, {"enabled": False})
    if node["class_type"] in FILE_INPUTS and coded_state.FIELD in node["inputs"]:
        return _with_inputs(node, {coded_state.FIELD: coded_state.OFF})
    return node


def _add_method(nodes: Prompt, loader: str, method: Method) -> Any:
    """Adds the nodes that apply a method to a loader's MODEL, and returns the link to their MODEL."""
    source = loader
    if method.state_bits:
        source = f"{loader}-coded"
        nodes[source] = _with_inputs(nodes[loader], {coded_state.FIELD: str(method.state_bits)})
    if method.parallel_steps:
        inputs, source = {"model": [source, 0], "enabled": True}, f"{loader}-parallel"
        nodes[source] = {"class_type": PARALLEL_STEPS, "inputs": inputs}
    return [source, 0]


def _model_name(loader: dict[str, Any]) -> str:
    name = loader["inputs"].get(FILE_INPUTS.get(loader["class_type"]))
    return name if isinstance(name, str) else "ComfyUI's model"


def _check_loader(prompt: Prompt, node: str, method: Method) -> None:
    name = describe_node(prompt, node)
    if _model_name(prompt[node]).endswith(DEPLOYMENT):
        raise _refusal(f"{name} uses a deployment, whose settings are fixed; choose the model's file there")
    if method.state_bits and prompt[node]["class_type"] not in FILE_INPUTS:
        raise _refusal(f"{name} gives a recorded model, which cannot have state bits; choose parallel steps")


class _Workflow:
    """The nodes of a prompt that its outputs need, and their relation to the cluster's MODELs."""

    def __init__(self, prompt: Prompt, classes: Mapping[str, Any]) -> None:
        self.prompt, self.classes = prompt, classes
        for node, value in prompt.items():
            if value.get("class_type") not in classes or any(s not in prompt for s, _ in links(value).values()):
                raise _refusal(f"node {node} or one of its inputs is missing; make the workflow run first")
        outputs = [node for node in prompt if getattr(self._class_of(node), "OUTPUT_NODE", False)]
        order = ancestors(prompt, outputs)
        self.links = [link for node in order for link in links(prompt[node]).values()]
        self.loaders = {node for node, socket in self.links if socket == 0 and prompt[node]["class_type"] in LOADERS}
        self.dependent: set[str] = set()  # on a MODEL of the cluster
        for node in order:
            if any(map(self.differs, links(prompt[node]).values())):
                self.dependent.add(node)
                self.loaders.discard(node)  # its MODEL is on the cluster already

    def differs(self, link: Link) -> bool:
        """Returns whether each rendering has its own value of an output."""
        return link[0] in self.dependent or link[0] in self.loaders and link[1] == 0

    def find_image(self) -> Link:
        """Returns the first IMAGE after the last sampler. Later nodes only scale, interpolate or save it."""
        if not self.loaders:
            raise _refusal('no MODEL of this workflow is on the cluster; use "Move loaders to the distorch cluster"')
        images = [link for link in self.links if self.differs(link) and self._type_of(link) == "IMAGE"]
        if not images:
            raise _refusal("the workflow makes no image with the cluster's MODEL; add VAE Decode and Save Image")

        def rank(link: Link) -> tuple[int, int]:
            before = ancestors(self.prompt, [link[0]])
            return sum(map(self._takes_model, before)), -len(before)

        return max(images, key=rank)

    def _class_of(self, node: str) -> Any:
        return self.classes[self.prompt[node]["class_type"]]

    def _type_of(self, link: Link) -> str:
        return str(dict(enumerate(self._class_of(link[0]).RETURN_TYPES)).get(link[1], "*"))

    def _takes_model(self, node: str) -> bool:
        return any(self.differs(k) and self._type_of(k) in MODEL_TYPES for k in links(self.prompt[node]).values())
