# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes what a guest with another version of ComfyUI must have proven for a job, and the defaults that it gets."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

import nodes

from ....prompts import graph
from ....prompts.graph import Prompt
from ....prompts.plan import Plan
from . import catalog, files

FREE_TYPES = ("INT", "FLOAT", "STRING")  # A proof holds for all values of such an input.
SCALAR_TYPES = (bool, int, float, str)


def make_key(plan: Plan) -> str:
    """Returns a digest of an output plan's classes, model files, menus and booleans, and the names of its inputs."""
    needed = graph.ancestors(plan.child_prompt, plan.targets, plan.guest_inputs.__contains__)
    described = set()
    for value in (plan.child_prompt[node] for node in needed if node not in plan.guest_inputs):
        free = _list_free_inputs(nodes.NODE_CLASS_MAPPINGS.get(value["class_type"]))
        constants = {name: given for name, given in value["inputs"].items() if not graph.is_link(given)}
        choices = {name: list(_list_choices(given, name in free)) for name, given in constants.items()}
        described.add(graph.digest([value["class_type"], sorted(value["inputs"]), choices, files.identify(value)]))
    return graph.digest(sorted(described))


@functools.lru_cache(1 << 12)
def _list_free_inputs(cls: Any) -> frozenset[str]:
    groups = cls.INPUT_TYPES() if cls else {}
    declared = {**(groups.get("required") or {}), **(groups.get("optional") or {})}
    return frozenset(name for name, (kind, *_) in declared.items() if isinstance(kind, str) and kind in FREE_TYPES)


def _list_choices(value: Any, is_free: bool) -> Iterator[Any]:
    """The numbers in an entry of a stack are free too."""
    if isinstance(value, dict):
        for inner in value.values():
            yield from _list_choices(inner, type(inner) in (int, float))
    elif not is_free:
        yield value


def list_parameters(cls: Any) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(cls.execute if hasattr(cls, "define_schema") else getattr(cls, cls.FUNCTION)).parameters


def list_defaults(prompt: Prompt) -> dict[str, dict[str, Any]]:
    """Returns the values that this ComfyUI's own nodes use for the inputs that a prompt omits, by node."""
    defaults = {}
    for node, value in prompt.items():
        cls = nodes.NODE_CLASS_MAPPINGS.get(value["class_type"])
        if cls is not None and not catalog.find_class_pack(cls) and not getattr(cls, "INPUT_IS_LIST", False):
            omitted = (each for name, each in list_parameters(cls).items() if name not in value["inputs"])
            defaults[node] = {each.name: each.default for each in omitted if type(each.default) in SCALAR_TYPES}
    return {node: values for node, values in defaults.items() if values}
