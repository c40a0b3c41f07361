# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses the loaders that a worker may run before the user has pressed Run. Each loader is judged by itself."""

from __future__ import annotations

import re
from collections.abc import Container

from ...prompts import graph, settings
from ...prompts.plan import PRELOAD_NODE, Cut, JobPlan, Plan, make_stand_in

FILE_NAME = re.compile(r".+\.[A-Za-z]\w*")
PLAIN_EXTENSIONS = (".safetensors", ".sft", ".gguf")  # Unlike a pickle, such a file cannot hold code.


def make_cut(plan: Plan, job: JobPlan, proven: Container[str], is_guest: bool) -> Cut:
    """Returns a job that runs the safe loaders, and moves the first sampler's diffusion model to the GPU.

    proven has the classes of the packs' loaders that a worker has run without a side effect. A guest gets only movable
    loaders, because the coordinator reports only their files as present on its PC.
    """
    unwanted = job.adoptable | job.skippable_loaders  # The prompt's job would run them again, or the RAM is short.
    nodes = (node for node in job.users_loaders if node not in unwanted and (node in plan.movable or not is_guest))
    loaders = {node: _resolve_constants(plan.prompt, node) for node in nodes}
    prompt = {node: value for node, value in loaders.items() if _is_safe(plan, node, value, proven)}
    for node in sorted(next(iter(plan.loaders.values()), frozenset()) & prompt.keys())[:1]:
        if "MODEL" in (outputs := plan.classes[node].outputs):
            name = plan.movable[node].name if node in plan.movable else min(_list_files(prompt[node]), default="")
            prompt[PRELOAD_NODE] = make_stand_in(PRELOAD_NODE, model=[node, outputs.index("MODEL")], name=name)
    return Cut(prompt, list(prompt), [], [])


def _is_safe(plan: Plan, node: str, value: graph.Node, proven: Container[str]) -> bool:
    """Returns whether known code reads files that cannot hold code. A loader whose file is absent may download it."""
    has_plain_files = all(name.lower().endswith(PLAIN_EXTENSIONS) for name in _list_files(value))
    is_wrapped = node in plan.movable and plan.movable[node].is_wrapped
    is_known = plan.classes[node].is_builtin or node in plan.listed_loaders
    may_run = is_known and not is_wrapped or value["class_type"] in proven
    return may_run and has_plain_files and node in plan.file_nodes and not graph.links(value)


def _list_files(value: graph.Node) -> list[str]:
    return [text for text in value["inputs"].values() if isinstance(text, str) and FILE_NAME.fullmatch(text)]


def _resolve_constants(prompt: graph.Prompt, node: str) -> graph.Node:
    """Returns a loader with links only to computed values. It omits the links that only place memory."""
    inputs = {}
    for name, given in prompt[node]["inputs"].items():
        if (value := graph.read_constant(prompt, node, name)) is not None:
            inputs[name] = value
        elif graph.is_link(given) and not settings.places_memory(name):
            inputs[name] = given
    return make_stand_in(prompt[node]["class_type"], **inputs)
