# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Guesses from a prompt's inputs how many forwards of a sampler's step are independent of each other.

It is only the first guess. lookahead/executor/counting.py counts them when ComfyUI computes the prompt.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping

from . import graph
from .graph import Prompt, ancestors, links
from .plan import NodeClass

GUIDANCE_INPUT = re.compile("(^|_)cfg(_conds|_cond2_negative)?$")
BATCH_TYPES = {"LATENT", "IMAGE"}
REPEATING_CLASSES = {"RepeatLatentBatch", "RepeatImageBatch"}
JOINING_CLASSES = {"LatentBatch", "BatchLatentsNode", "ImageBatch", "BatchImagesNode"}
# By class: the input that limits the size of the batch.
LIMITS = {
    "LatentFromBatch": "length",
    "ImageFromBatch": "length",
    "RebatchLatents": "batch_size",
    "RebatchImages": "batch_size",
}
FRAMES_PER_LATENT = 4  # Of most video models.
MAX_FORWARDS = 4096


def _read_number(prompt: Prompt, node: str, name: str, default: float) -> float:
    value = graph.read_constant(prompt, node, name)
    return value if isinstance(value, (int, float)) and math.isfinite(value) else default


def find_number(prompt: Prompt, nodes: Iterable[str], name: str, default: float) -> float:
    """Returns the largest constant that nodes have for an input."""
    values = (_read_number(prompt, node, name, -math.inf) for node in nodes)
    return max(filter(math.isfinite, values), default=default)


def _list_sources(prompt: Prompt, node: str, *names: str) -> list[str]:
    """Returns the nodes from which some inputs of a node follow."""
    return ancestors(prompt, [link[0] for name, link in links(prompt[node]).items() if name in names])


def count_conditions(prompt: Prompt, sampler: str) -> int:
    """Returns 1 without classifier-free guidance. The prompt must have no disabled branches."""
    guider = sampler
    while link := links(prompt[guider]).get("on_true" if graph.find_branch(prompt, guider) else "guider"):
        guider = link[0]
    inputs = prompt[guider]["inputs"]
    scales = {
        name: _read_number(prompt, guider, name, find_number(prompt, _list_sources(prompt, guider, name), "cfg", 1))
        for name in filter(GUIDANCE_INPUT.search, inputs)
    }
    if not scales and guider == sampler:  # Its settings may come in a pipe.
        scales["cfg"] = find_number(prompt, ancestors(prompt, [sampler]), "cfg", 1)
    has_third = scales.get("cfg_cond2_negative", 1) != 1 or inputs.get("style") == "nested"
    if scales and (has_third or "empty_conditioning" in inputs and inputs.get("neg_scale")):
        return 3
    choosers = [sampler, *_list_sources(prompt, sampler, "sampler")]
    needs_negative = any("cfg_pp" in str(prompt[node]["inputs"].get("sampler_name")) for node in choosers)
    return 2 if scales and (needs_negative or set(scales.values()) != {1}) else 1


def count_forwards(prompt: Prompt, classes: Mapping[str, NodeClass], sampler: str) -> int:
    """Returns the product of a sampler's conditions, images and context windows."""
    images = _count_images(prompt, classes, sampler)
    return min(MAX_FORWARDS, count_conditions(prompt, sampler) * images * _count_windows(prompt, sampler))


def _count_images(prompt: Prompt, classes: Mapping[str, NodeClass], sampler: str) -> int:
    """Follows the size of the batch through the nodes before a sampler."""
    sizes: dict[str, int] = {}
    for node in ancestors(prompt, [sampler]):
        name = prompt[node]["class_type"]
        given = [sizes[source] for source, socket in links(prompt[node]).values() if _is_batch(classes[source], socket)]
        size: float = sum(given) if name in JOINING_CLASSES else max(given, default=1)
        if name in REPEATING_CLASSES:
            size *= _read_number(prompt, node, "amount", 1)
        elif name in LIMITS:
            size = min(size, _read_number(prompt, node, LIMITS[name], size))
        else:
            size = _read_number(prompt, node, "batch_size", size)
        sizes[node] = max(1, min(MAX_FORWARDS, int(size)))
    return sizes[sampler]


def _is_batch(kind: NodeClass, socket: int) -> bool:
    output = kind.outputs[socket] if socket < len(kind.outputs) else "*"
    return output in BATCH_TYPES or output == "*" or "MATCHTYPE" in output or "PIPE" in output


def _count_windows(prompt: Prompt, sampler: str) -> int:
    frames = find_number(prompt, _list_sources(prompt, sampler, "latent_image"), "length", 1)
    for node in reversed(_list_sources(prompt, sampler, "model", "guider")):
        if length := _read_number(prompt, node, "context_length", 0):
            if "dim" in prompt[node]["inputs"]:  # The node for any model counts latent frames.
                frames = math.ceil(frames / FRAMES_PER_LATENT)
            overlap = _read_number(prompt, node, "context_overlap", 0)
            return math.ceil((frames - overlap) / max(1, length - overlap)) if frames > length else 1
    return 1
