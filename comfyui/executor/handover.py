# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives ComfyUI's GPU and RAM to one owner at a time: ComfyUI's own models, or the agent of this PC.

The agent becomes the owner with the first node that a shared prompt runs. ComfyUI then drops the models that this
prompt does not use. The parts that stay in ComfyUI borrow their memory (sharing.py). ComfyUI becomes the owner again
just before it loads a model of its own outside a shared prompt. So a cached prompt changes nothing, and neither does
one that another GPU computes.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from typing import Any

import comfy.model_management
import comfy.model_patcher

from ..comfy_internals.host import state as host_state
from ..prompts import graph
from ..prompts.plan import find_cluster_node
from ..scheduler.actions import Placement
from ..workers.hardware import claims

MAX_ATTEMPTS = 3  # A failed handover is repeated by later prompts, which do not wait for it.
MAX_OUTPUT_DEPTH = 8  # A conditioning holds the weights of its ControlNet at depth 6.
PATCHER_ATTRIBUTES = ("patcher", "model_patcher", "control_model_wrapped")  # A part, a guider or a ControlNet has one.


class Handover:
    """Only ComfyUI's execution thread uses it. Create it before the first prompt, which may change the default GPU."""

    def __init__(self, find_placement: Callable[[], Placement | None]) -> None:
        """find_placement returns where the running prompt samples now, or None for ComfyUI's own models."""
        self._find_placement = find_placement
        self._device = comfy.model_management.get_torch_device()
        self._prompt: graph.Prompt | None = None  # It is None between two prompts.
        self._executor: Any = None
        self._has_dropped = False  # The running prompt has dropped ComfyUI's models.
        self._has_asked = False  # The running prompt has asked the agent to leave.
        self._may_have_models = True  # ComfyUI has run a node outside a shared prompt since the latest drop.
        self._attempts_left = 0  # It is 0 while ComfyUI is the owner.
        self._request = claims.FreeRequest(self._device)

    def begin_prompt(self, prompt: graph.Prompt, executor: Any) -> None:
        """prompt is the user's. executor is ComfyUI's PromptExecutor, which may still replace its caches."""
        self._prompt = prompt
        self._executor = executor
        self._has_dropped = False
        self._has_asked = False

    def end_prompt(self) -> None:
        self._prompt = None

    def begin_node(self, instance: Any) -> None:
        """Is called before a node runs."""
        placement = self._find_placement()
        if placement is not None and not placement.gpu:
            self.give_to_agent()
            self._drop_unused_models()
            return
        self._may_have_models = True
        if placement is None and _may_need_memory(instance):
            self._take_from_agent()

    def give_to_agent(self) -> None:
        """Notes that the agent may load models onto ComfyUI's GPU."""
        self._request.cancel()
        self._request = claims.FreeRequest(self._device)
        self._attempts_left = MAX_ATTEMPTS
        self._has_asked = False
        host_state.borrower.watch_loads(self._begin_load)

    def _begin_load(self, models: Sequence[Any]) -> None:
        if not self._attempts_left:
            return
        placement = self._find_placement()
        is_shared = placement is not None and not placement.gpu
        if not is_shared and any(model.load_device == self._device and _is_local(model) for model in models):
            self._take_from_agent()

    def _take_from_agent(self) -> None:
        """A prompt with distorch's own loaders needs the agent's models, so it borrows memory instead."""
        if self._request.has_succeeded:
            self._attempts_left = 0
        if not self._attempts_left or self._has_asked or self._prompt is None or find_cluster_node(self._prompt):
            return
        host_state.borrower.disable()
        thread = self._request.start()
        if self._attempts_left == MAX_ATTEMPTS:
            thread.join(claims.VACATE_SECONDS)
        self._attempts_left -= 1
        self._has_asked = True

    def _drop_unused_models(self) -> None:
        """Removes the cached outputs that hold a model of ComfyUI, unless the running prompt has their keys.

        ComfyUI's default cache would drop them only after the first node, and others only when they are full. A model
        has reference cycles, so it stays on the GPU until a collection. Unloading it instead would copy it to RAM.
        """
        if self._has_dropped:
            return
        self._has_dropped = True
        outputs = self._executor.caches.outputs
        used = set(outputs.cache_key_set.keys.values())
        entries = outputs.cache
        unused = [key for key in entries if key not in used and _holds_local_model(entries[key].outputs)]
        for key in unused:
            del entries[key]
        if unused or self._may_have_models:
            gc.collect()
            comfy.model_management.soft_empty_cache()
        self._may_have_models = False


def _is_local(patcher: Any) -> bool:
    """A model of the cluster has a size of one byte."""
    return bool(patcher.model_size() != 1)


def _holds_local_model(value: Any, depth: int = 0) -> bool:
    if isinstance(value, comfy.model_patcher.ModelPatcher):
        return _is_local(value)
    if value is None or depth == MAX_OUTPUT_DEPTH:
        return False
    if isinstance(value, dict):
        inner = list(value.values())
    elif isinstance(value, (list, tuple)):
        inner = list(value)
    else:
        inner = [getattr(value, name, None) for name in PATCHER_ATTRIBUTES]
    return any(_holds_local_model(each, depth + 1) for each in inner)


def _may_need_memory(instance: Any) -> bool:
    """Returns whether a node may fill RAM or the GPU before ComfyUI's memory manager is called.

    A loader reads its file into RAM, and a node of another pack may move its own model to the GPU.
    """
    is_of_pack = str(getattr(instance, "RELATIVE_PYTHON_MODULE", "")).startswith("custom_nodes")
    return is_of_pack or not {"MODEL", "CLIP"}.isdisjoint(map(str, getattr(instance, "RETURN_TYPES", ())))
