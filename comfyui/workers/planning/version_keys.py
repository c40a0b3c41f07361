# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes what a guest with another version of ComfyUI must have proven for a job, and the defaults that it gets."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import nodes

from ...prompts import graph
from ...prompts.graph import Prompt
from ...prompts.missing_files import NAME_TYPES
from ...prompts.plan import JobPlan
from ...prompts.sockets import TENSOR_TYPES
from . import catalog, files

FREE_TYPES = ("INT", "FLOAT", "STRING")  # The first part of a key omits the values of such an input.
SCALAR_TYPES = (bool, int, float, str)


def make_key(plan: JobPlan) -> str:
    """Returns two digests of a guest's job: of its classes, wiring, files, menus and booleans, and of its numbers.

    It returns "" if no proof can cover the plan, because an impure node chooses a menu's value or a boolean.
    """
    needed = graph.ancestors(plan.child_prompt, plan.targets, plan.guest_inputs.__contains__)
    on_guest = {node: plan.child_prompt[node] for node in needed if node not in plan.guest_inputs}
    kinds = {node: read_input_types(nodes.NODE_CLASS_MAPPINGS.get(on_guest[node]["class_type"])) for node in on_guest}
    linked = ((node, name, link) for node, value in on_guest.items() for name, link in graph.links(value).items())
    choices = {
        (node, name): link[0] for node, name, link in linked if _is_linked_choice(plan, kinds[node].get(name), link)
    }
    sources = _digest_sources(plan, choices.values())
    if not all(sources.values()):
        return ""
    described: dict[str, str] = {}
    for node, value in on_guest.items():
        inputs: dict[str, Any] = {}
        for name, given in value["inputs"].items():
            if not graph.is_link(given):
                inputs[name] = {"choices": list(_list_choices(given, kinds[node].get(name) in FREE_TYPES))}
            elif (node, name) in choices:
                inputs[name] = [sources[given[0]], given[1]]
            else:
                inputs[name] = [described[given[0]], given[1]] if given[0] in described else "data"
        described[node] = graph.digest([value["class_type"], inputs, files.identify(value)])
    numbers = {digest for node, digest in digest_numbers(plan).items() if node in described}
    return f"{graph.digest(sorted(set(described.values())))} {graph.digest(sorted(numbers))}"


def digest_numbers(plan: JobPlan) -> dict[str, str]:
    """Returns a digest of the numbers that reach each node, without the seeds. It is "" if there are none."""
    digests: dict[str, str] = {}
    for node in graph.ancestors(plan.child_prompt, plan.targets):
        value = plan.child_prompt[node]
        inputs = {name: given for name, given in value["inputs"].items() if "seed" not in name.lower()}
        found = {
            name: digests.get(given[0]) if graph.is_link(given) else list(_list_numbers(given))
            for name, given in inputs.items()
        }
        digests[node] = graph.digest([value["class_type"], found]) if any(found.values()) else ""
    return digests


def _list_numbers(value: Any) -> Iterator[float]:
    if isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _list_numbers(inner)
    elif type(value) in (int, float):
        yield float(value)


@functools.lru_cache(1 << 12)
def read_input_types(cls: Any) -> Mapping[str, str]:
    """Returns the type of each input that a class declares, without the hidden ones. A menu has the type COMBO."""
    groups = cls.INPUT_TYPES() if cls else {}
    declared = {**(groups.get("required") or {}), **(groups.get("optional") or {})}
    return {name: str(kind) if isinstance(kind, str) else "COMBO" for name, (kind, *_) in declared.items()}


def list_choices(node: graph.Node) -> list[str]:
    """Returns a node's constant files, menus and booleans, each as "name=value". A free text is none of those."""
    kinds = read_input_types(nodes.NODE_CLASS_MAPPINGS.get(node["class_type"]))
    inputs = ((name, given) for name, given in node["inputs"].items() if kinds.get(name) not in FREE_TYPES)
    return [f"{name}={given}" for name, given in inputs if isinstance(given, str | bool)]


def _is_linked_choice(plan: JobPlan, kind: str | None, link: graph.Link) -> bool:
    """Returns whether a link may carry a menu's value or a boolean. kind is None for an undeclared input."""
    source, socket = link
    if kind in FREE_TYPES or kind in TENSOR_TYPES:
        return False
    sent = next(iter(plan.classes[source].outputs[socket:]), "*")
    if sent in TENSOR_TYPES:
        return False
    if kind is None:  # It may be a menu that an option of another menu adds.
        return sent in NAME_TYPES or source in plan.guest_inputs
    return "COMBO" in kind or "BOOLEAN" in kind or source in plan.guest_inputs and sent not in FREE_TYPES


def _digest_sources(plan: JobPlan, nodes: Iterable[str]) -> dict[str, str]:
    """Returns a digest of all that decides each node's outputs, or "" if they may differ for the same inputs."""

    def digest_node(node: str, given: dict[str, str]) -> str:
        value = plan.child_prompt[node]
        kind = plan.classes[node]
        if not kind.is_pure or kind.may_change or kind.is_pure_for or not plan.runs(node) or not all(given.values()):
            return ""
        linked = {name: [given[name], socket] for name, (_, socket) in graph.links(value).items()}
        return graph.digest([value["class_type"], {**value["inputs"], **linked}, files.identify(value)])

    return graph.fold(plan.child_prompt, nodes, digest_node)


def _list_choices(value: Any, is_free: bool) -> Iterator[Any]:
    """The numbers in an entry of a stack are free too."""
    if isinstance(value, dict):
        for inner in value.values():
            yield from _list_choices(inner, type(inner) in (int, float))
    elif not is_free:
        yield value


def list_parameters(cls: Any) -> Mapping[str, inspect.Parameter]:
    """Returns the parameters of a node's function that are declared inputs. A prompt can set no others."""
    function = cls.execute if hasattr(cls, "define_schema") else getattr(cls, cls.FUNCTION)
    declared = read_input_types(cls)
    return {name: each for name, each in inspect.signature(function).parameters.items() if name in declared}


def list_defaults(prompt: Prompt) -> dict[str, dict[str, Any]]:
    """Returns the values that this ComfyUI's own nodes use for the inputs that a prompt omits, by node."""
    defaults = {}
    for node, value in prompt.items():
        cls = nodes.NODE_CLASS_MAPPINGS.get(value["class_type"])
        if cls is not None and not catalog.find_class_pack(cls) and not getattr(cls, "INPUT_IS_LIST", False):
            omitted = (each for name, each in list_parameters(cls).items() if name not in value["inputs"])
            defaults[node] = {each.name: each.default for each in omitted if type(each.default) in SCALAR_TYPES}
    return {node: values for node, values in defaults.items() if values}
