# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads prompts in the format of ComfyUI's API. It imports nothing of ComfyUI."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

Node = dict[str, Any]
Prompt = dict[str, Node]  # by node id
Link = tuple[str, int]  # a node and one of its output sockets
T = TypeVar("T")

MODEL_TYPES = {"MODEL", "GUIDER"}
SWITCH = "ComfySwitchNode"


class Rewritten(dict[str, Node]):
    """A prompt that runs in the place of the user's. cache_keys.py makes ComfyUI use its attributes."""

    def __init__(self, nodes: Prompt, original: Prompt, keyed_as: dict[str, str], cache_keys: dict[str, Any]) -> None:
        """A node of keyed_as has the cache key of a node of the original. One of cache_keys has the given key."""
        super().__init__(nodes)
        self.original, self.keyed_as, self.cache_keys = original, keyed_as, cache_keys


def is_link(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and isinstance(value[0], str) and isinstance(value[1], int)


def links(node: Node) -> dict[str, Link]:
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


def fold(
    prompt: Prompt,
    roots: Iterable[str],
    compute: Callable[[str, dict[str, T]], T],
    is_leaf: Callable[[str], bool] = lambda _: False,
) -> dict[str, T]:
    """Returns a value for roots and their ancestors. compute gets a node, and its sources' values by input.

    It visits each node once. Calling ancestors for each of many nodes would take quadratic time.
    """
    values: dict[str, T] = {}
    for node in ancestors(prompt, roots, is_leaf):
        sources = {} if is_leaf(node) else links(prompt[node])
        values[node] = compute(node, {name: values[source] for name, (source, _) in sources.items()})
    return values


def find_dependents(
    prompt: Prompt,
    roots: Iterable[str],
    is_chosen: Callable[[str], bool],
    is_leaf: Callable[[str], bool] = lambda _: False,
) -> set[str]:
    """Returns the nodes among roots and their ancestors that are chosen, or that have a chosen ancestor."""
    found: dict[str, bool] = fold(prompt, roots, lambda node, given: is_chosen(node) or any(given.values()), is_leaf)
    return {node for node, depends in found.items() if depends}


def with_inputs(node: Node, changes: dict[str, Any]) -> Node:
    """Returns a new node with other values of some inputs.

    It lacks the value of IS_CHANGED that ComfyUI stores in a node.
    """
    return {"class_type": node["class_type"], "inputs": {**node["inputs"], **changes}}


def read_constant(prompt: Prompt, node: str, name: str) -> Any:
    """Returns an input's value, also through ComfyUI's primitives and switches. It is None if only running can tell."""
    value = prompt[node]["inputs"].get(name)
    if not is_link(value):
        return value
    source = value[0]
    if prompt[source]["class_type"].startswith("Primitive"):
        return read_constant(prompt, source, "value")
    branch = find_branch(prompt, source)
    return read_constant(prompt, source, branch) if branch else None


def find_branch(prompt: Prompt, node: str) -> str:
    """Returns the input that a switch passes on, or "" for another node or if only running can tell."""
    choice = read_constant(prompt, node, "switch") if prompt[node]["class_type"] == SWITCH else None
    branch = "" if choice is None else "on_true" if choice else "on_false"
    return branch if branch in prompt[node]["inputs"] else ""


def drop_disabled_branches(prompt: Prompt) -> Prompt:
    """Returns a prompt in which both inputs of each constant switch are the chosen one."""
    chosen = {node: prompt[node]["inputs"][branch] for node in prompt if (branch := find_branch(prompt, node))}
    return {
        **prompt,
        **{node: with_inputs(prompt[node], {"on_true": value, "on_false": value}) for node, value in chosen.items()},
    }


def describe_node(prompt: Prompt, node: str) -> str:
    return f"node {node} ({prompt[node]['class_type']})"


def digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
