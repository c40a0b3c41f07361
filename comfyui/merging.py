# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Applies a ModelPatcher's weight patches to weights that are on the cluster.

The patches' tensors are uploaded as files, and ComfyUI's own merge runs on tensors without memory. Its result depends
only on weights, so the agents compute it once, when they load a block.
"""

from __future__ import annotations

import collections
import copy
from collections.abc import Callable
from typing import Any

import comfy.lora
import torch

from . import bypass, recording, refuse
from .recording.deployment import Deployment

PLAIN_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
# Their merge inverts a matrix, which workers do not do. ComfyUI computes the rotation, and it is an input.
LOCAL_ADAPTERS = ("oft", "boft")
RESHAPE = 5  # the index of the padded shape in a LoRA adapter's weights

_MISSING = object()


def check(patches: dict[Any, Any]) -> None:
    """Refuses the arguments of add_patches that the cluster cannot merge."""
    if any(isinstance(value, list) for value in patches.values()):  # another model's weights
        raise refuse.weights_are_remote()


class Merger:
    """Changes the modules that all clones of a patcher share, and undoes the changes."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self._undo: list[tuple[dict[str, Any], str, Any]] = []
        self._revision: object = None  # the patches_uuid of _merged
        self._merged: dict[str, torch.Tensor] = {}

    def apply(self, patcher: Any) -> None:
        """Merges the patcher's LoRAs, and installs its weight wrappers and its compute dtype."""
        self.restore()
        if self._revision != patcher.patches_uuid:
            self._merged, self._revision = self._merge_all(patcher), patcher.patches_uuid
        for key, weight in self._merged.items():
            module, name = _find_parameter(patcher.model, key)
            self._set(module._parameters, name, weight)
        for key, functions in patcher.weight_wrapper_patches.items():
            module, name = _find_parameter(patcher.model, key)
            self._set(vars(module), f"{name}_function", list(functions))
        if patcher.force_cast_weights:
            for module in patcher.model.modules():
                if hasattr(module, "comfy_cast_weights"):
                    self._set(vars(module), "comfy_cast_weights", True)

    def move(self, model: torch.nn.Module, device: torch.device) -> None:
        """Moves the model's small real tensors to a device, and makes its remote weights report that device."""
        for module in model.modules():
            for tensors in (module._parameters, module._buffers):
                for name, tensor in tensors.items():
                    if tensor is not None and tensor.device != device:
                        self._set(tensors, name, _move(tensor, device))

    def bring_bypass_adapters(self, model: torch.nn.Module) -> None:
        """Uploads the tensors of injected bypass LoRAs. They would otherwise be inputs of every forward."""
        found = ((name, getattr(vars(m).get("forward"), "__self__", None)) for name, m in model.named_modules())
        hooks = {name: hook for name, hook in found if isinstance(hook, bypass.BypassForwardHook)}
        for name, adapter in self._bring({name: hook.adapter for name, hook in hooks.items()}).items():
            self._set(vars(hooks[name]), "adapter", adapter)

    def restore(self) -> None:
        """Undoes all changes."""
        while self._undo:
            values, name, old = self._undo.pop()
            if old is _MISSING:
                values.pop(name, None)
            else:
                values[name] = old

    def _set(self, values: dict[str, Any], name: str, value: Any) -> None:
        self._undo.append((values, name, values.get(name, _MISSING)))
        values[name] = value

    def _merge_all(self, patcher: Any) -> dict[str, torch.Tensor]:
        """Returns the merged weights by their keys."""
        weights = {key: w for key in patcher.patches if (w := _find_patchable(patcher.model, key)) is not None}
        # One file for the first patch of every weight, one for the second and so on. That is usually one for each LoRA.
        files: dict[int, dict[str, Any]] = collections.defaultdict(dict)
        for key in weights:
            if recording.is_remote(weights[key]):
                for index, patch in enumerate(patcher.patches[key]):
                    files[index][key] = patch[1]
        brought = {index: self._bring(values) for index, values in files.items()}
        merged = {}
        for key, weight in weights.items():
            patches = [(p[0], brought.get(i, {}).get(key, p[1]), *p[2:]) for i, p in enumerate(patcher.patches[key])]
            merged[key] = torch.nn.Parameter(_merge(key, weight, patches), requires_grad=False)
        return merged

    def _bring(self, values: dict[str, Any]) -> dict[str, Any]:
        """Uploads the tensors in patch values as one file, and returns copies of the values that use its weights."""
        tensors: dict[str, torch.Tensor] = {}

        def collect(name: str, tensor: torch.Tensor) -> torch.Tensor:
            # ComfyUI moves bypass LoRAs to its GPU, where the file would keep them for as long as the deployment.
            tensors[name] = tensor.to("cpu", _upload_dtype(tensor.dtype))
            return tensor

        for key in sorted(values):
            _map_tensors(values[key], key, collect)
        weights = self.deployment.bring(tensors) if tensors else {}
        return {key: _map_tensors(value, key, lambda name, _: weights[name]) for key, value in values.items()}


def _upload_dtype(dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which a patch's tensor is uploaded. bfloat16 holds every fp8 value exactly."""
    if dtype in PLAIN_DTYPES or not dtype.is_floating_point:
        return dtype
    return torch.bfloat16 if dtype.itemsize == 1 else torch.float32


def _move(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Returns a tensor on a device. An expanded one, such as a parameter that the file lacks, stays expanded."""
    if 0 not in tensor.stride():
        return tensor.to(device)
    distinct = tensor[tuple(slice(None if stride else 1) for stride in tensor.stride())]
    return distinct.to(device).expand(tensor.shape)


def _map_tensors(value: Any, name: str, function: Callable[[str, torch.Tensor], torch.Tensor]) -> Any:
    """Returns a copy of an adapter or a tuple in which function has replaced each real tensor."""
    if isinstance(value, torch.Tensor):
        return function(name, value) if not recording.is_remote(value) else value
    if isinstance(value, (tuple, list)):
        return type(value)(_map_tensors(v, f"{name}.part{i}", function) for i, v in enumerate(value))
    if isinstance(getattr(value, "weights", None), (tuple, list)) and getattr(value, "name", "") not in LOCAL_ADAPTERS:
        value = copy.copy(value)
        value.weights = _map_tensors(value.weights, name, function)
    return value


def _find_parameter(model: torch.nn.Module, key: str) -> tuple[torch.nn.Module, str]:
    path, _, name = key.rpartition(".")
    return model.get_submodule(path), name


def _find_patchable(model: torch.nn.Module, key: str) -> torch.Tensor | None:
    """Returns a parameter, or None if ComfyUI would not patch it. It patches only modules without child weights."""
    module, name = _find_parameter(model, key)
    is_leaf = all(next(child.parameters(), None) is None for child in module.children())
    return module._parameters.get(name) if is_leaf else None


def _merge(key: str, weight: torch.Tensor, patches: list[tuple[Any, ...]]) -> torch.Tensor:
    """Merges in float32, whatever ComfyUI's GPU would choose."""
    merged = weight.to(torch.float32, copy=True)
    for strength, value, *rest in patches:
        if getattr(value, "name", "") == "lora" and value.weights[RESHAPE] is not None:
            # ComfyUI would pad by copying the weight into real zeros.
            padding = [n for old, new in zip(merged.shape, value.weights[RESHAPE]) for n in (new - old, 0)]
            merged, value = torch.nn.functional.pad(merged, padding[::-1]), copy.copy(value)
            value.weights = (*value.weights[:RESHAPE], None)
        merged = comfy.lora.calculate_weight([(strength, value, *rest)], merged, key)
    return merged.to(weight.dtype)
