# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides when a direct child must load its models again, so that a job finds them as a new ComfyUI would."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

import nodes
import torch

from ...prompts import graph
from ...prompts.call_planner import COUNTERS, TENSOR_TYPES
from ...prompts.graph import Prompt
from ..outputs import description, model_changes

MAX_SAMPLED_WEIGHTS = 256  # Of one model.
SAMPLED_VALUES = 8


class FreshModels:
    """Follows the nodes of other packs that have received a model since it was loaded."""

    def __init__(self) -> None:
        self._settings: dict[str, str] = {}  # By the nodes of the running job. See digest_settings.
        self._required: set[str] = set()  # The next job must have nodes with these settings and classes.
        self._is_spoiled = False

    def begin_job(self, prompt: Prompt, job_nodes: Iterable[str]) -> bool:
        """Returns whether the models must be loaded again. prompt is the user's."""
        self._settings = digest_settings(prompt, job_nodes)
        self._settings[""] = graph.digest(sorted(self._settings.values()))
        classes = (prompt[node]["class_type"] for node in self._settings if node)
        return self._is_spoiled or not self._required <= {*self._settings.values(), *classes}

    def forget(self) -> None:
        """Is called when the child has dropped its models."""
        self._required = set()
        self._is_spoiled = False

    def note_receiver(self, node: str) -> None:
        """Notes a node that may have changed a model in a way that no snapshot shows."""
        self._required.add(self._settings.get(node, node))

    def require_class(self, name: str) -> None:
        """Notes a node that has made code, such as a sampler, to which another node passes a model."""
        self._required.add(name)

    def require_same_workflow(self) -> None:
        """Notes a visible change, which would affect a node that the next job adds."""
        self.note_receiver("")

    def spoil(self) -> None:
        self._is_spoiled = True


def digest_settings(prompt: Prompt, job_nodes: Iterable[str]) -> dict[str, str]:
    """Returns a digest of each node's class, inputs and sources, without seeds, texts and tensors."""
    digests: dict[str, str] = {}
    for node in graph.ancestors(prompt, job_nodes):
        name = prompt[node]["class_type"]
        settings = {}
        for key, value in prompt[node]["inputs"].items():
            if not COUNTERS.search(key) and key not in _list_content_inputs(name):
                settings[key] = [digests[value[0]], value[1]] if graph.is_link(value) else value
        digests[node] = graph.digest([name, settings])
    return digests


@functools.cache
def _list_content_inputs(name: str) -> frozenset[str]:
    """Returns the inputs of a class that take a tensor, a text of several lines or an uploaded file."""
    declared = nodes.NODE_CLASS_MAPPINGS[name].INPUT_TYPES() if name in nodes.NODE_CLASS_MAPPINGS else {}
    found = set()
    for key, (kind, *rest) in {**declared.get("required", {}), **declared.get("optional", {})}.items():
        options = rest[0] if rest and isinstance(rest[0], dict) else {}
        is_text = kind == "STRING" and (options.get("multiline") or options.get("forceInput"))
        if is_text or str(kind) in TENSOR_TYPES or options.get("image_upload"):
            found.add(key)
    return frozenset(found)


class WeightSamples:
    """The first values of some weights of ComfyUI's models, before a node runs."""

    def __init__(self, patchers: Iterable[Any]) -> None:
        self._patchers = list(filter(model_changes.is_watched, patchers))
        self._before = self._read()

    def have_changed(self) -> bool:
        after = self._read()
        return any(after.get(place, values) != values for place, values in self._before.items())

    def _read(self) -> dict[tuple[int, str, torch.dtype], str]:
        """ComfyUI keeps a backup of each weight that it has patched or converted."""
        samples = {}
        for number, patcher in enumerate(self._patchers):
            weights = sorted(patcher.model.named_parameters(), key=lambda pair: pair[0])
            for name, weight in weights[:: len(weights) // MAX_SAMPLED_WEIGHTS + 1]:
                stored = patcher.backup[name].weight if name in patcher.backup else weight
                if description.is_readable(stored) and stored.is_contiguous():
                    samples[number, name, stored.dtype] = repr(stored.detach().view(-1)[:SAMPLED_VALUES].tolist())
        return samples
