# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a job's nodes between a guest child on another PC and a child on this one. It imports nothing of ComfyUI.

Every guest runs the listed classes, but has neither the input files nor the node packs of this PC. So this PC computes
all data that depends on another class. It also computes the data that follows from that, which another CPU may round
differently. The job's remaining unlisted nodes need a guest that confines native reads, or its owner's consent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Mapping
from typing import NamedTuple

from . import graph
from .graph import Node, Prompt
from .plan import NodeClass

PICKLE_ENDINGS = (".bin", ".ckpt", ".pt", ".pth")  # This PC converts such a file, or the guest's PC has it.
LOCAL_ENDINGS = (".onnx", ".pkl", ".pt2")  # No guest gets such a file.
MAX_CONVERTED_BYTES = 1536 << 20  # A converted file travels as one of a job's inputs, and passes through the RAM.


class Division(NamedTuple):
    inputs: frozenset[str]  # See Plan.guest_inputs.
    obstacle: str
    unlisted_node: str  # See Plan.unlisted_node.
    consent_node: str  # See Plan.consent_node.


def divide(
    prompt: Prompt,
    targets: Collection[str],
    classes: Mapping[str, NodeClass],
    loaders: Container[str],
    with_data: Container[str],
    measure_models: Callable[[Node], int],
    offered: Container[str],
) -> Division:
    """prompt has each node after its ancestors. with_data are the nodes whose outputs can be sent.

    offered has the names of the files that the guest finds on its own PC.
    """
    after_models: set[str] = set()
    after_unlisted: set[str] = set()
    for node, value in prompt.items():
        sources = {source for source, _ in graph.links(value).values()}
        if node in loaders or sources & after_models:
            after_models.add(node)
        elif not classes[node].is_for_guests or sources & after_unlisted:
            after_unlisted.add(node)
    candidates = {node for node in after_unlisted if node in with_data}
    needed = graph.ancestors(prompt, targets, candidates.__contains__)
    unlisted = [node for node in needed if node not in candidates and not classes[node].is_for_guests]
    beyond_rule = [node for node in unlisted if not classes[node].is_for_confined_guests]
    refused = [node for node in beyond_rule if not classes[node].is_for_consenting_guests]

    def name_first(nodes: list[str]) -> str:
        return graph.describe_node(prompt, nodes[0]) if nodes else ""

    if refused:
        return Division(frozenset(), f"{name_first(refused)} may not run for another PC", "", "")
    for node in (node for node in needed if node not in candidates):
        for name, file in prompt[node]["inputs"].items():
            if isinstance(file, str) and file not in offered and file.lower().endswith(PICKLE_ENDINGS + LOCAL_ENDINGS):
                size = measure_models({**prompt[node], "inputs": {name: file}})
                if obstacle := _explain_format(file, size, classes[node]):
                    return Division(frozenset(), f"{name_first([node])} loads {file}, which {obstacle}", "", "")
    return Division(frozenset(candidates.intersection(needed)), "", name_first(unlisted), name_first(beyond_rule))


def _explain_format(file: str, size: int, kind: NodeClass) -> str:
    """Returns why this PC cannot convert a file, or "". size is 0 for a LoRA, and outside ComfyUI's model folders."""
    if file.lower().endswith(LOCAL_ENDINGS) or not size and not kind.is_builtin:
        return "is no safetensors or GGUF file"
    if size > MAX_CONVERTED_BYTES:
        return f"is a pickle file of over {MAX_CONVERTED_BYTES >> 20} MiB. Convert it to safetensors"
    return ""
