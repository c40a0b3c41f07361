# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a job's nodes between a guest child on another PC and a child on this one. It imports nothing of ComfyUI.

Every guest runs the listed classes, but has neither the input files nor the node packs of this PC. So this PC computes
all data that depends on another class. It also computes the data that follows from that, which another CPU may round
differently. The job's remaining unlisted nodes need a guest that confines native reads.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from typing import NamedTuple

from . import graph
from .graph import Prompt
from .plan import NodeClass


class Division(NamedTuple):
    inputs: frozenset[str]  # See Plan.guest_inputs.
    obstacle: str
    unlisted_node: str  # See Plan.unlisted_node.


def divide(
    prompt: Prompt, targets: Collection[str], classes: Mapping[str, NodeClass], loaders: Container[str], with_data: Container[str]
) -> Division:
    """prompt has each node after its ancestors. with_data are the nodes whose outputs can be sent."""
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
    if refused := [node for node in unlisted if not classes[node].is_for_confined_guests]:
        return Division(frozenset(), f"{graph.describe_node(prompt, refused[0])} may not run for another PC", "")
    unlisted_node = graph.describe_node(prompt, unlisted[0]) if unlisted else ""
    return Division(frozenset(candidates.intersection(needed)), "", unlisted_node)
