# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the GPUs that a prompt's nodes choose, as those of ComfyUI-MultiGPU and ComfyUI's Select Device nodes do."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from ...prompts import graph

DEVICE_INPUT = re.compile("device|allocation|gpu", re.IGNORECASE)
DEVICE_NAME = re.compile(r"\b(?:cuda|gpu|xpu|npu|mlu):(\d{1,3})\b")  # An allocation string has several.
CFG_SPLIT = "MultiGPU_WorkUnits"
OWN_CLASS_PREFIX = "Distorch"  # The inputs of these nodes name the cluster's devices.
PART_NAME = re.compile("vae|clip|encoder", re.IGNORECASE)  # It is searched in the names of classes and inputs.
SPLITTING_INPUT = re.compile("allocation|donor")


class Choice(NamedTuple):
    """How a prompt uses one GPU."""

    node: str  # The description of the first node that chooses it.
    parts: graph.Prompt | None  # The nodes that load its models, if those are only VAEs and encoders.


def find_chosen(prompt: graph.Prompt, outputs: Iterable[str], indexes: Collection[int]) -> dict[int, Choice]:
    """Returns the GPUs that a prompt chooses. indexes are ComfyUI's numbers."""
    prompt = _drop_dangling_links(prompt)
    chosen: dict[int, Choice] = {}
    for node in graph.ancestors(prompt, outputs):
        for index, is_part in _list_indexes(prompt, node, indexes):
            if index in indexes:
                first, parts = chosen.get(index) or Choice(graph.describe_node(prompt, node), {})
                loading = {each: prompt[each] for each in graph.ancestors(prompt, [node])}
                chosen[index] = Choice(first, {**parts, **loading} if is_part and parts is not None else None)
    return chosen


def list_needed(prompt: graph.Prompt, outputs: Iterable[str]) -> list[graph.Node]:
    """Returns the nodes that the outputs need."""
    prompt = _drop_dangling_links(prompt)
    return [prompt[node] for node in graph.ancestors(prompt, outputs)]


def choose_first_gpu(value: object) -> object:
    """Returns the value of a DEVICE_INPUT for a process that has only one GPU."""
    return f"{value.partition(':')[0]}:0" if isinstance(value, str) and DEVICE_NAME.fullmatch(value) else value


def _drop_dangling_links(prompt: graph.Prompt) -> graph.Prompt:
    """ComfyUI validates only the inputs that a class declares, and only the nodes that an output needs."""

    def clean(node: graph.Node) -> graph.Node:
        inputs = node["inputs"].items() if isinstance(node.get("inputs"), dict) else ()
        kept = {name: value for name, value in inputs if not graph.is_link(value) or value[0] in prompt}
        return {"class_type": node["class_type"], "inputs": kept}

    return {name: clean(node) for name, node in prompt.items()}


def _list_indexes(prompt: graph.Prompt, node: str, indexes: Collection[int]) -> Iterator[tuple[int, bool]]:
    """Yields each GPU that a node chooses, and whether it only puts a whole VAE or encoder there."""
    class_name = prompt[node]["class_type"]
    inputs = prompt[node]["inputs"]
    if class_name.startswith(OWN_CLASS_PREFIX):
        return
    if class_name == CFG_SPLIT and not _has_cluster_model(prompt, node):
        count = graph.read_constant(prompt, node, "max_gpus")
        yield from ((index, False) for index in indexes if not isinstance(count, int) or index < count)
    if "use_other_vram" in inputs and graph.read_constant(prompt, node, "use_other_vram") is not False:
        yield from ((index, False) for index in indexes)  # DisTorch's first version then takes all GPUs as donors.
    for name in filter(DEVICE_INPUT.search, inputs):
        if not _is_unused_donor(prompt, node, name):
            is_part = bool(PART_NAME.search(f"{class_name} {name}")) and not SPLITTING_INPUT.search(name)
            for text in _list_texts(prompt, node, name):
                yield from ((int(number), is_part) for number in DEVICE_NAME.findall(text))


def _has_cluster_model(prompt: graph.Prompt, node: str) -> bool:
    """CFG Split does not copy a MODEL of the cluster."""
    for _ in prompt:  # It also ends on a cycle.
        if (link := graph.links(prompt[node]).get("model")) is None:
            break
        node = link[0]
        if prompt[node]["class_type"].startswith(OWN_CLASS_PREFIX):
            return True
    return False


def _is_unused_donor(prompt: graph.Prompt, node: str, name: str) -> bool:
    amount = name.removesuffix("donor_device") + "virtual_vram_gb"
    return name.endswith("donor_device") and graph.read_constant(prompt, node, amount) == 0


def _list_texts(prompt: graph.Prompt, node: str, name: str) -> list[str]:
    """Returns an input's text. If other nodes compute it, all their texts count."""
    value = prompt[node]["inputs"][name]
    sources = graph.ancestors(prompt, [value[0]]) if graph.is_link(value) else []
    values = [value, *(each for source in sources for each in prompt[source]["inputs"].values())]
    return [each for each in values if isinstance(each, str)]
