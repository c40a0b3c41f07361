# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Applies a ModelPatcher's weight patches to weights that are on the cluster.

The patches' tensors are uploaded as files, and ComfyUI's own merge runs on tensors without memory. Its result depends
only on weights, so the agents compute it once, when they load a block.
"""

from __future__ import annotations

import collections
from typing import Any

import torch

from ...comfy_internals.host import merge_code
from ...errors import NeedsLocalModel
from .. import bypass, recording
from ..recording.deployment import Deployment
from ..recording.recorder import building_weights
from . import exporting, weight_patches
from .recorded_hooks import HookedWeights

_MISSING = object()


class Merger:
    """Changes the modules that all clones of a patcher share, and undoes the changes."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.hooks = HookedWeights()
        self.obstacle = ""  # why only ComfyUI can patch these weights
        # A changed dictionary and its first value, by the id of a module or bypass hook and the attribute's name.
        self._undo: dict[tuple[int, str], tuple[dict[str, Any], Any]] = {}
        self._revision: object = None  # the patches_uuid of _merged
        self._merged: dict[str, torch.Tensor] = {}
        self._inputs: object = None  # the patches and the other packs' code from which _merged was made
        self.applied: object = None  # the patches_uuid of the patches that the modules have now
        exporting.install()

    def merge(self, patcher: Any) -> dict[str, torch.Tensor]:
        """Returns the weights that the patcher's patches change, by their keys. The modules stay as they are."""
        if patcher.patches:
            self.require_patchable()
        if self._revision != patcher.patches_uuid:
            with building_weights(), torch.inference_mode():
                self._merged, self._revision = self._merge_all(patcher), patcher.patches_uuid
            self._inputs = _describe_inputs(patcher)
        return self._merged

    def require_patchable(self) -> None:
        if self.obstacle:
            raise NeedsLocalModel(self.obstacle)

    def keep_merged(self, old: object, new: object) -> None:
        """Keeps the merged weights across a change of patches_uuid that has left the patches as they were."""
        if self._revision == old:
            self._revision = new

    def find_original(self, model: torch.nn.Module, key: str) -> Any:
        """Returns a parameter or buffer without the patches and hooks of any clone, or None if there is none."""
        try:
            module, name = _find_parameter(model, key)
        except AttributeError:  # a module may put any key into its state dict
            return None
        if (id(module), name) in self._undo:
            return self._undo[id(module), name][1]
        return module._parameters.get(name, module._buffers.get(name))

    def list_originals(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Returns the state dict of a model without patches and hooks."""
        present = model.state_dict(keep_vars=True)
        return {
            key: t if (original := self.find_original(model, key)) is None else original for key, t in present.items()
        }

    def apply(self, patcher: Any) -> None:
        """Merges the patcher's LoRAs, and installs its weight wrappers and its compute dtype."""
        self.restore()
        if self._inputs != _describe_inputs(patcher):  # a node may change either without a new patches_uuid
            self._revision = None
        for key, weight in self.merge(patcher).items():
            module, name = _find_parameter(patcher.model, key)
            self._set(module, module._parameters, name, weight)
        for key, functions in patcher.weight_wrapper_patches.items():
            module, name = _find_parameter(patcher.model, key)
            self._set(module, vars(module), f"{name}_function", list(functions))
        if patcher.force_cast_weights:
            for module in patcher.model.modules():
                if hasattr(module, "comfy_cast_weights"):
                    self._set(module, vars(module), "comfy_cast_weights", True)
        self.applied = patcher.patches_uuid

    def move(self, model: torch.nn.Module, device: torch.device) -> None:
        """Moves the model's small real tensors to a device, and makes its remote weights report that device."""
        for module in model.modules():
            for tensors in (module._parameters, module._buffers):
                for name, tensor in tensors.items():
                    if tensor is not None and tensor.device != device:
                        self._set(module, tensors, name, _move(tensor, device))

    def bring_bypass_adapters(self, model: torch.nn.Module) -> None:
        """Uploads the tensors of injected bypass LoRAs. They would otherwise be inputs of every forward."""
        found = ((name, getattr(vars(m).get("forward"), "__self__", None)) for name, m in model.named_modules())
        hooks = {name: hook for name, hook in found if isinstance(hook, bypass.BypassForwardHook)}
        for name, adapter in self._bring({name: hook.adapter for name, hook in hooks.items()}).items():
            self._set(hooks[name], vars(hooks[name]), "adapter", adapter)

    def restore(self) -> None:
        """Undoes all changes."""
        self.applied = None
        self.hooks.reset()
        while self._undo:
            (_, name), (values, old) = self._undo.popitem()
            if old is _MISSING:
                values.pop(name, None)
            else:
                values[name] = old

    def _set(self, owner: object, values: dict[str, Any], name: str, value: Any) -> None:
        self._undo.setdefault((id(owner), name), (values, values.get(name, _MISSING)))
        values[name] = value

    def _merge_all(self, patcher: Any) -> dict[str, torch.Tensor]:
        """Returns the merged weights by their keys."""
        weights = {
            key: self.find_original(patcher.model, key) for key in patcher.patches if _is_patchable(patcher.model, key)
        }
        merged = _redeclare_all(self.list_originals(patcher.model), dtype) if (dtype := patcher.weight_dtype) else {}
        weights = {key: merged.get(key, weight) for key, weight in weights.items()}
        # One file for the first patch of every weight, one for the second and so on. That is usually one for each LoRA.
        files: dict[int, dict[str, Any]] = collections.defaultdict(dict)
        for key in weights:
            if recording.is_remote(weights[key]):
                for index, patch in enumerate(patcher.patches[key]):
                    files[index][key] = patch[1]
        brought = {index: self._bring(values) for index, values in files.items()}
        for key, weight in weights.items():
            patches = [(p[0], brought.get(i, {}).get(key, p[1]), *p[2:]) for i, p in enumerate(patcher.patches[key])]
            merged[key] = torch.nn.Parameter(_merge(key, weight, patches), requires_grad=False)
        return merged

    def _bring(self, values: dict[str, Any]) -> dict[str, Any]:
        return weight_patches.upload(values, self.deployment.bring)


def _describe_inputs(patcher: Any) -> object:
    return weight_patches.fingerprint_all(patcher.patches), merge_code.find_foreign(patcher), patcher.weight_dtype


def _redeclare_all(weights: dict[str, torch.Tensor], dtype: torch.dtype) -> dict[str, torch.Tensor]:
    """Returns the remote parameters that have another floating-point dtype, as the agents read them in this one."""
    return {
        key: torch.nn.Parameter(recording.redeclare(weight, dtype), requires_grad=False)
        for key, weight in weights.items()
        if isinstance(weight, torch.nn.Parameter) and recording.is_remote(weight)
        if weight.is_floating_point() and weight.dtype != dtype
    }


def _move(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Returns a tensor on a device. An expanded one, such as a parameter that the file lacks, stays expanded."""
    if 0 not in tensor.stride():
        return tensor.to(device)
    distinct = tensor[tuple(slice(None if stride else 1) for stride in tensor.stride())]
    return distinct.to(device).expand(tensor.shape)


def _find_parameter(model: torch.nn.Module, key: str) -> tuple[torch.nn.Module, str]:
    path, _, name = key.rpartition(".")
    module = model
    for part in path.split(".") if path else ():  # get_submodule alone is slow, and a LoRA has hundreds of keys
        child = module._modules.get(part)
        module = module.get_submodule(part) if child is None else child
    return module, name


def _is_patchable(model: torch.nn.Module, key: str) -> bool:
    """Returns whether ComfyUI would patch a key. It patches only the parameters of modules without child weights."""
    module, name = _find_parameter(model, key)
    is_leaf = all(next(child.parameters(), None) is None for child in module.children())
    return is_leaf and module._parameters.get(name) is not None


def _merge(key: str, weight: torch.Tensor, patches: list[tuple[Any, ...]]) -> torch.Tensor:
    """Merges in float32, whatever ComfyUI's GPU would choose."""
    return weight_patches.calculate(key, weight.to(torch.float32, copy=True), patches).to(weight.dtype)
