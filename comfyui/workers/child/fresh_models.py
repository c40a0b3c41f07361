# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides when a child must load its models again, so that a job finds them as a new ComfyUI would."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from typing import Any, NamedTuple

import nodes
import torch

from ...node_outputs.calls import model_state
from ...node_outputs.outputs import description, model_changes
from ...prompts import graph
from ...prompts.graph import Prompt
from ...prompts.sockets import COUNTERS, TENSOR_TYPES, WEIGHT_TYPES

PATCH_ATTRIBUTES = {"patches", "patches_uuid"}


class FreshModels:
    """Follows the nodes of other packs that have received a model since it was loaded."""

    def __init__(self) -> None:
        self._settings: dict[str, str] = {}  # By the nodes of the running job. See digest_settings.
        self._wiring = ""  # A digest of that job's classes and links.
        self._receivers: set[str] = set()  # The next job must have nodes with these settings.
        self._classes: set[str] = set()  # It must also have nodes of these classes.
        self._needs_same_wiring = False
        self._is_spoiled = False

    def begin_job(self, prompt: Prompt, job_nodes: Iterable[str]) -> bool:
        """Returns whether the models must be loaded again. prompt is the user's."""
        earlier_wiring = self._wiring
        self._settings = digest_settings(prompt, [node for node in job_nodes if node in prompt])
        self._wiring = graph.digest(
            {node: [prompt[node]["class_type"], graph.links(prompt[node])] for node in self._settings}
        )
        has_receivers = self._receivers <= set(self._settings.values())
        has_classes = self._classes <= {prompt[node]["class_type"] for node in self._settings}
        is_rewired = self._needs_same_wiring and self._wiring != earlier_wiring
        return self._is_spoiled or is_rewired or not has_receivers or not has_classes

    def forget(self) -> None:
        """Is called when the child has dropped its models."""
        self._receivers = set()
        self._classes = set()
        self._needs_same_wiring = False
        self._is_spoiled = False

    def note_receiver(self, node: str) -> None:
        """Notes a node that may have changed a model in a way that no snapshot shows."""
        if node in self._settings:
            self._receivers.add(self._settings[node])
        else:  # Another node has expanded into it.
            self.spoil()

    def require_class(self, name: str) -> None:
        """Notes a node that has made code, such as a sampler, to which another node passes a model."""
        self._classes.add(name)

    def require_same_wiring(self) -> None:
        """Notes a visible change, which would affect a node that the next job adds."""
        self._needs_same_wiring = True

    def spoil(self) -> None:
        self._is_spoiled = True


class LoadedPatcher:
    """Undoes what nodes have added to a loader's own patcher instead of a clone. That needs no new load."""

    def __init__(self, patcher: Any) -> None:
        self._patcher = patcher
        self._original = patcher.clone()
        self._state = description.describe_state(patcher)

    def restore(self) -> bool:
        """Returns whether the patcher had changed."""
        if description.describe_state(self._patcher) == self._state:
            return False
        copied = vars(self._original.clone())
        of_cluster = {name for name in copied if name.startswith(model_state.OWN_PREFIX)}
        names = model_state.list_patcher_attributes() | PATCH_ATTRIBUTES | of_cluster
        vars(self._patcher).update({name: copied[name] for name in names})
        self._state = description.describe_state(self._patcher)
        return True


def digest_settings(prompt: Prompt, job_nodes: Iterable[str]) -> dict[str, str]:
    """Returns a digest of each node's class, inputs and sources, without seeds, texts, tensors and models."""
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
    """Returns the inputs of a class that take a tensor, a model, a text of several lines or an uploaded file."""
    found = set()
    with contextlib.suppress(Exception):  # The class may be missing here, or fail. All its inputs then count.
        declared = nodes.NODE_CLASS_MAPPINGS[name].INPUT_TYPES()
        for key, (kind, *rest) in {**declared.get("required", {}), **declared.get("optional", {})}.items():
            options = rest[0] if rest and isinstance(rest[0], dict) else {}
            is_text = kind == "STRING" and (options.get("multiline") or options.get("forceInput"))
            if is_text or str(kind) in TENSOR_TYPES | WEIGHT_TYPES or options.get("image_upload"):
                found.add(key)
    return frozenset(found)


class _Place(NamedTuple):
    patcher: int
    name: str
    dtype: torch.dtype
    is_patched: bool  # It is the loaded form of a weight that has a backup.


class WeightSamples:
    """The first values of each weight of ComfyUI's models, before a node runs."""

    def __init__(self, patchers: Iterable[Any]) -> None:
        self._patchers = list(filter(model_changes.is_watched, patchers))
        self._before = self._read()

    def have_changed(self, includes_patched: bool) -> bool:
        """ComfyUI keeps a backup of each weight that it has patched or converted. Loading changes only the others."""
        after = self._read()
        compared = (item for item in self._before.items() if includes_patched or not item[0].is_patched)
        return any(after.get(place, values) != values for place, values in compared)

    def _read(self) -> dict[_Place, str]:
        samples = {}
        for number, patcher in enumerate(self._patchers):
            for name, weight in patcher.model.named_parameters():
                forms = [patcher.backup[name].weight, weight] if name in patcher.backup else [weight]
                for index, form in enumerate(forms):
                    if model_state.is_readable(form) and form.is_contiguous():
                        samples[_Place(number, name, form.dtype, index > 0)] = model_state.read_sample(form)
        return samples
