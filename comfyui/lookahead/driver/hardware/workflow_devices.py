# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the GPUs that a prompt's nodes choose, as those of ComfyUI-MultiGPU and ComfyUI's Select Device nodes do."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator

from ....prompts import graph

DEVICE_INPUT = re.compile("device|allocation|gpu", re.IGNORECASE)
DEVICE_NAME = re.compile(r"\b(?:cuda|gpu|xpu|npu|mlu):(\d{1,3})\b")  # An allocation string has several.
CFG_SPLIT = "MultiGPU_WorkUnits"
OWN_CLASS_PREFIX = "Distorch"  # The inputs of these nodes name the cluster's devices.


def find_chosen(prompt: graph.Prompt, outputs: Iterable[str], indexes: Collection[int]) -> dict[int, str]:
    """Returns the description of a node for each GPU that the prompt chooses. indexes are ComfyUI's numbers."""
    prompt = _drop_dangling_links(prompt)
    chosen: dict[int, str] = {}
    for node in graph.ancestors(prompt, outputs):
        for index in _list_indexes(prompt, node, indexes):
            if index in indexes:
                chosen.setdefault(index, graph.describe_node(prompt, node))
    return chosen


def _drop_dangling_links(prompt: graph.Prompt) -> graph.Prompt:
    """ComfyUI validates only the inputs that a class declares, and only the nodes that an output needs."""

    def clean(node: graph.Node) -> graph.Node:
        inputs = node["inputs"].items() if isinstance(node.get("inputs"), dict) else ()
        kept = {name: value for name, value in inputs if not graph.is_link(value) or value[0] in prompt}
        return {"class_type": node["class_type"], "inputs": kept}

    return {name: clean(node) for name, node in prompt.items()}


def _list_indexes(prompt: graph.Prompt, node: str, indexes: Collection[int]) -> Iterator[int]:
    class_name = prompt[node]["class_type"]
    inputs = prompt[node]["inputs"]
    if class_name.startswith(OWN_CLASS_PREFIX):
        return
    if class_name == CFG_SPLIT and not _has_cluster_model(prompt, node):
        count = graph.read_constant(prompt, node, "max_gpus")
        yield from (index for index in indexes if not isinstance(count, int) or index < count)
    if "use_other_vram" in inputs and graph.read_constant(prompt, node, "use_other_vram") is not False:
        yield from indexes  # DisTorch's first version then takes all GPUs as donors.
    for name in filter(DEVICE_INPUT.search, inputs):
        if not _is_unused_donor(prompt, node, name):
            yield from (int(number) for text in _list_texts(prompt, node, name) for number in DEVICE_NAME.findall(text))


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
