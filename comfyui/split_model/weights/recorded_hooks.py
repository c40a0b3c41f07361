# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Applies weight hooks, such as masked and scheduled LoRAs, to a recorded model.

A hooked weight is merged in each forward, where its module reads it. The strengths are inputs of the graph. So all
steps and conditions share one plan and one copy of the weights, and another strength leaves the graph unchanged.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

import torch

from .. import recording
from ..recording import calls, recorder
from ..recording.graph import Macro, Value
from ..recording.tensors import type_of, wrap
from . import weight_patches
from .weight_patches import Patch

# These patches multiply their difference by the strength. Any other patch has its strength as a constant in the graph.
LINEAR_ADAPTERS = tuple(f"comfy.weight_adapter.{name}" for name in ("lora", "loha", "lokr", "glora"))
LINEAR_KINDS = ("diff", "model_as_lora")


class _Scale(NamedTuple):
    """The factors of one patch's strength. Patches with equal ones share an input."""

    hook: int  # index in the group
    strength: float
    alpha: float = 1.0

    def evaluate(self, strengths: list[float]) -> float:
        """Multiplies in ComfyUI's order. strengths are those of the hooks' keyframes."""
        keyframe = strengths[self.hook]
        return (self.strength if math.isclose(keyframe, 1.0) else self.strength * keyframe) * self.alpha


class _Strength:
    """Stands for a patch's strength while ComfyUI's merge is traced."""

    def __init__(self, scale: torch.Tensor) -> None:
        self.scale, self.alpha, self.is_linear = scale, 1.0, True

    def __mul__(self, other: Any) -> Any:
        if isinstance(other, torch.Tensor):
            return other * self.scale
        self.alpha *= other
        return self

    def __ne__(self, other: object) -> bool:
        self.is_linear &= other == 0.0  # DoRA has another formula at strength 1
        return True


class _Trace(NamedTuple):
    """The operations of a merge.

    Their arguments are: weight, one, original, each patch's scale, the patches' tensors.
    """

    macro: Macro
    alphas: list[float]  # by patch


class _Weight(NamedTuple):
    """A weight that a group of hooks changes."""

    key: str
    base: torch.Tensor  # with the patches that are no hooks
    original: torch.Tensor  # without them
    patches: list[Patch]
    scales: list[_Scale]  # by patch
    tensors: list[torch.Tensor]  # of the patches
    macro: Macro | None


class _HookedTensors(dict):
    """Replaces a module's parameters or buffers. Reading a hooked one as an attribute merges it."""

    def __init__(self, base: dict[str, Any], merges: dict[str, Callable[[], torch.Tensor]]) -> None:
        super().__init__(base)
        self.base, self.merges = base, merges

    def __getitem__(self, name: str) -> Any:
        return self.merges[name]() if name in self.merges else super().__getitem__(name)

    def __setitem__(self, name: str, value: Any) -> None:
        if value is not self.get(name):
            self.merges.pop(name, None)
        self.base[name] = value
        super().__setitem__(name, value)


class _Group:
    """The weights that one combination of hooks changes."""

    def __init__(self) -> None:
        # The weights are indexed by module and dictionary, then by name.
        self.weights: dict[tuple[torch.nn.Module, str], dict[str, _Weight]] = {}
        self.inputs: dict[tuple[_Scale | None, torch.device], torch.Tensor] = {}  # None is the number 1
        self.strengths: list[float] = []

    def set_strengths(self, strengths: list[float]) -> None:
        if strengths == self.strengths:
            return
        weights = (w for named in self.weights.values() for w in named.values())
        keys = self.inputs or dict.fromkeys((scale, w.base.device) for w in weights for scale in (None, *w.scales))
        with calls.unrecorded():
            self.inputs = {
                (scale, device): torch.full(
                    (1,), scale.evaluate(strengths) if scale else 1.0, dtype=torch.float32, device=device
                )
                for scale, device in keys
            }
        self.strengths = strengths

    def merge(self, weight: _Weight) -> torch.Tensor:
        """Records the merge of a weight at the present strengths."""
        one, *scales = (self.inputs[scale, weight.base.device] for scale in (None, *weight.scales))
        if weight.macro is not None and recording.is_recording():
            arguments = [weight.base, one, weight.original, *scales, *weight.tensors]
            return recorder.current().record_macro(weight.macro, None, arguments, {})[0][0]
        strengths = [scale._replace(alpha=1.0).evaluate(self.strengths) for scale in weight.scales]
        patches = [(strength, *patch[1:]) for strength, patch in zip(strengths, weight.patches)]
        merged = weight.base * one if recording.is_remote(weight.base) else weight.base.to(torch.float32, copy=True)
        return _calculate(weight, merged, weight.original, patches)


class HookedWeights:
    """Switches the modules of a model between groups of hooks. One thread uses it at a time."""

    def __init__(self) -> None:
        self._groups: dict[Hashable, _Group] = {}
        self._active: _Group | None = None

    def select(self, patcher: Any, hooks: Any) -> None:
        """Applies a HookGroup, or None, at the strengths of its present keyframes."""
        listed = [
            hook for hook in (hooks.hooks if hooks is not None else ()) if patcher.hook_patches.get(hook.hook_ref)
        ]
        key = (patcher.patches_uuid, *(hook.hook_ref for hook in listed))
        if self._groups.get(key) is not self._active:
            self._remove()
        if not listed:
            return
        if key not in self._groups:
            with recorder.building_weights(), torch.inference_mode():
                self._groups[key] = _prepare(patcher, listed)
        group = self._groups[key]
        group.set_strengths([hook.strength for hook in listed])
        if self._active is None:
            self._active = group
            for (module, kind), named in group.weights.items():
                merges: dict[str, Any] = {
                    name: functools.partial(group.merge, weight) for name, weight in named.items()
                }
                vars(module)[kind] = _HookedTensors(vars(module)[kind], merges)

    def announce_strengths(self) -> None:
        """Shows the strengths to the running recording, so that its forward can be sent before they are first read."""
        if self._active is not None and recording.is_recording():
            for scale in self._active.inputs.values():
                recorder.current().note(scale)

    def list_merged(self) -> dict[str, torch.Tensor]:
        """Returns the weights that the selected hooks change, by their keys."""
        group = self._active
        return {w.key: group.merge(w) for named in group.weights.values() for w in named.values()} if group else {}

    def reset(self) -> None:
        """Removes the hooks and forgets all groups, because the weights below them are about to change."""
        self._remove()
        self._groups.clear()

    def _remove(self) -> None:
        for module, kind in self._active.weights if self._active else ():
            vars(module)[kind] = vars(module)[kind].base
        self._active = None


def _prepare(patcher: Any, hooks: list[Any]) -> _Group:
    """Uploads the hooks' tensors, and traces one merge for each kind of weight."""
    merger, model = patcher.merger, patcher.model
    by_key: dict[str, list[tuple[int, Patch]]] = {}
    for index, hook in enumerate(hooks):
        own = patcher.hook_patches[hook.hook_ref]
        values = {
            key: tuple(p[1] for p in own[key]) for key in own if recording.is_remote(merger.find_original(model, key))
        }
        brought = weight_patches.upload(values, merger.deployment.bring, _hide_module)
        for key, patches in own.items():
            for i, patch in enumerate(patches):
                value = brought[key][i] if key in brought else patch[1]
                by_key.setdefault(key, []).append((index, (patch[0], value, *patch[2:])))
    group = _Group()
    traces: dict[Hashable, _Trace | None] = {}
    for key, listed in by_key.items():
        original = merger.find_original(model, key)
        if original is None:
            raise recording.Refused(f"a hook on {key}, which is neither a parameter nor a buffer,")
        path, _, name = key.rpartition(".")
        module = model.get_submodule(path)
        kind = "_parameters" if name in module._parameters else "_buffers"
        group.weights.setdefault((module, kind), {})[name] = _prepare_weight(
            key, getattr(module, name), original, listed, traces
        )
    return group


def _hide_module(name: str) -> str:
    """Returns a name that forms no block of its own. The plan then puts the tensor into the block that reads it."""
    return name.replace(".", ":")


def _prepare_weight(
    key: str,
    base: torch.Tensor,
    original: torch.Tensor,
    listed: list[tuple[int, Patch]],
    traces: dict[Hashable, _Trace | None],
) -> _Weight:
    """listed has each patch with the index of its hook. traces is a cache."""
    tensors: list[torch.Tensor] = []

    def move(_: str, t: torch.Tensor) -> torch.Tensor:
        tensors.append(t.to(base.device))
        return tensors[-1]

    patches = weight_patches.map_tensors([patch for _, patch in listed], key, move)
    scales = [_Scale(hook, patch[0]) for hook, patch in listed]
    weight = _Weight(key, base, original.to(base.device), patches, scales, tensors, None)
    if not all(map(recording.is_remote, (base, original, *tensors))) or not all(_is_linear(p[1]) for p in patches):
        return weight
    signature = _describe([base, weight.original, *(patch[1:] for patch in patches)])
    if signature not in traces:
        traces[signature] = _trace(weight)
    if (trace := traces[signature]) is None:
        return weight
    return weight._replace(
        macro=trace.macro, scales=[s._replace(alpha=alpha) for s, alpha in zip(scales, trace.alphas)]
    )


def _is_linear(value: Any) -> bool:
    if isinstance(value, tuple):
        return len(value) == 1 or value[0] in LINEAR_KINDS
    return type(value).__module__ in LINEAR_ADAPTERS


def _describe(value: Any) -> Any:
    """Returns a key that is equal for patches whose merges have the same operations."""
    if isinstance(value, torch.Tensor):
        return type_of(value)
    if isinstance(value, (tuple, list, dict)):
        return tuple(map(_describe, value.items() if isinstance(value, dict) else value))
    return (type(value), _describe(value.weights)) if hasattr(value, "weights") else (value,)


def _trace(weight: _Weight) -> _Trace | None:
    """Runs ComfyUI's merge on symbolic tensors.

    Returns None if its operations depend on a strength or a real tensor.
    """
    count = len(weight.patches)
    strengths: list[_Strength] = []

    def merge(base: torch.Tensor, one: torch.Tensor, original: torch.Tensor, *rest: torch.Tensor) -> torch.Tensor:
        merged, tensors = base * one, iter(rest[count:])
        # The scales depend on the weight, so that no difference is computed in an earlier block and sent from there.
        strengths.extend(_Strength(merged.new_ones(1) * scale) for scale in rest[:count])
        patches = weight_patches.map_tensors(weight.patches, "", lambda *_: next(tensors))
        return _calculate(weight, merged, original, [(s, *patch[1:]) for s, patch in zip(strengths, patches)])

    scalar = calls.tensor_type(calls.contiguous_layout((1,), torch.float32), weight.base.device)
    types = [type_of(weight.base), scalar, type_of(weight.original), *[scalar] * count, *map(type_of, weight.tensors)]
    _, macro = recorder.OUTSIDE.record_macro(None, merge, [wrap(Value(of, None), of) for of in types], {})
    return _Trace(macro, [s.alpha for s in strengths]) if macro and all(s.is_linear for s in strengths) else None


def _calculate(weight: _Weight, merged: torch.Tensor, original: torch.Tensor, patches: list[Patch]) -> torch.Tensor:
    """merged is a float32 copy. A remote one is a product with an input, so agents never store it as the weight."""
    originals = {weight.key: [(original, weight_patches.keep_weight)]}
    return weight_patches.calculate(weight.key, merged, patches, original_weights=originals).to(weight.base.dtype)
