# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Guesses from a prompt's inputs each sampler's steps, and how many forwards of a step are independent of each other.

It is only the first guess. executor/counting.py counts them when ComfyUI computes the prompt.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from . import graph
from .graph import Prompt, links
from .plan import NodeClass

GUIDANCE_INPUT = re.compile("(^|_)cfg(_conds|_cond2_negative)?$")
TYPED_SIGMA = re.compile(r"[\d.]+")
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
DEFAULT_STEPS = 20
INHERITED_NUMBERS = ("cfg", "length", "steps")


class _Upstream(NamedTuple):
    """Summarises a node and its ancestors."""

    largest: dict[str, float]  # The largest constant for each of INHERITED_NUMBERS that has one.
    images: int  # The size of the node's batch.
    needs_negative: bool  # A sampler's formula uses the negative condition at any scale.
    windows_node: str  # The latest node that sets context windows, or "".


def _read_number(prompt: Prompt, node: str, name: str, default: float) -> float:
    value = graph.read_constant(prompt, node, name)
    return value if isinstance(value, (int, float)) and math.isfinite(value) else default


def _find_largest(summaries: Iterable[_Upstream], name: str, default: float) -> float:
    return max((each.largest[name] for each in summaries if name in each.largest), default=default)


def _is_batch(kind: NodeClass, socket: int) -> bool:
    output = kind.outputs[socket] if socket < len(kind.outputs) else "*"
    return output in BATCH_TYPES or output == "*" or "MATCHTYPE" in output or "PIPE" in output


class SamplerWork:
    """Counts the work of some samplers, after one pass over a prompt that has no disabled branches."""

    def __init__(self, prompt: Prompt, classes: Mapping[str, NodeClass], samplers: Iterable[str]) -> None:
        self._prompt = prompt
        self._classes = classes
        self._upstream = graph.fold(prompt, samplers, self._summarise)

    def count_steps(self, sampler: str) -> int:
        if schedule := links(self._prompt[sampler]).get("sigmas"):
            steps = self._count_scheduled_steps(*schedule)
        else:
            steps = _read_number(self._prompt, sampler, "steps", DEFAULT_STEPS)
        end = min(steps, _read_number(self._prompt, sampler, "end_at_step", steps))
        return max(1, int(end - _read_number(self._prompt, sampler, "start_at_step", 0)))

    def count_conditions(self, sampler: str) -> int:
        """Returns 1 without classifier-free guidance."""
        prompt = self._prompt
        guider = sampler
        while link := links(prompt[guider]).get("on_true" if graph.find_branch(prompt, guider) else "guider"):
            guider = link[0]
        inputs = prompt[guider]["inputs"]
        scales = {
            name: _read_number(prompt, guider, name, _find_largest(self._list_sources(guider, name), "cfg", 1))
            for name in filter(GUIDANCE_INPUT.search, inputs)
        }
        if not scales and guider == sampler:  # Its settings may come in a pipe.
            scales["cfg"] = self._upstream[sampler].largest.get("cfg", 1)
        has_third = scales.get("cfg_cond2_negative", 1) != 1 or inputs.get("style") == "nested"
        if scales and (has_third or "empty_conditioning" in inputs and inputs.get("neg_scale")):
            return 3
        choosers = self._list_sources(sampler, "sampler")
        needs_negative = self._needs_negative(sampler) or any(each.needs_negative for each in choosers)
        return 2 if scales and (needs_negative or set(scales.values()) != {1}) else 1

    def count_forwards(self, sampler: str) -> int:
        """Returns the product of a sampler's conditions, images and context windows."""
        images = self._upstream[sampler].images
        return min(MAX_FORWARDS, self.count_conditions(sampler) * images * self._count_windows(sampler))

    def _count_scheduled_steps(self, node: str, socket: int) -> float:
        """SplitSigmas gives the steps before its input step to its first output, and the others to its second."""
        steps = self._upstream[node].largest.get("steps", DEFAULT_STEPS)
        if self._prompt[node]["class_type"] != "SplitSigmas":
            return steps
        first = min(steps, _read_number(self._prompt, node, "step", steps / 2))
        return steps - first if socket else first

    def _list_sources(self, node: str, *names: str) -> list[_Upstream]:
        return [self._upstream[link[0]] for name, link in links(self._prompt[node]).items() if name in names]

    def _needs_negative(self, node: str) -> bool:
        return "cfg_pp" in str(self._prompt[node]["inputs"].get("sampler_name"))

    def _summarise(self, node: str, given: dict[str, _Upstream]) -> _Upstream:
        sources = given.values()
        largest = {
            name: max(_read_number(self._prompt, node, name, -math.inf), _find_largest(sources, name, -math.inf))
            for name in INHERITED_NUMBERS
        }
        if isinstance(typed := graph.read_constant(self._prompt, node, "sigmas"), str):
            largest["steps"] = len(TYPED_SIGMA.findall(typed)) - 1
        earlier_windows = next((each.windows_node for each in sources if each.windows_node), "")
        return _Upstream(
            largest={name: value for name, value in largest.items() if math.isfinite(value)},
            images=self._count_images(node, given),
            needs_negative=self._needs_negative(node) or any(each.needs_negative for each in sources),
            windows_node=node if _read_number(self._prompt, node, "context_length", 0) else earlier_windows,
        )

    def _count_images(self, node: str, given: dict[str, _Upstream]) -> int:
        prompt = self._prompt
        name = prompt[node]["class_type"]
        linked = links(prompt[node]).items()
        sizes = [given[each].images for each, (source, socket) in linked if _is_batch(self._classes[source], socket)]
        size: float = sum(sizes) if name in JOINING_CLASSES else max(sizes, default=1)
        if name in REPEATING_CLASSES:
            size *= _read_number(prompt, node, "amount", 1)
        elif name in LIMITS:
            size = min(size, _read_number(prompt, node, LIMITS[name], size))
        else:
            size = _read_number(prompt, node, "batch_size", size)
        return max(1, min(MAX_FORWARDS, int(size)))

    def _count_windows(self, sampler: str) -> int:
        models = self._list_sources(sampler, "model", "guider")
        if not (node := next((each.windows_node for each in models if each.windows_node), "")):
            return 1
        frames = _find_largest(self._list_sources(sampler, "latent_image"), "length", 1)
        if "dim" in self._prompt[node]["inputs"]:  # The node for any model counts latent frames.
            frames = math.ceil(frames / FRAMES_PER_LATENT)
        length = _read_number(self._prompt, node, "context_length", 0)
        overlap = _read_number(self._prompt, node, "context_overlap", 0)
        return math.ceil((frames - overlap) / max(1, length - overlap)) if frames > length else 1
