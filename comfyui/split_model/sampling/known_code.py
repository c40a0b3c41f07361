# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides whether a shortcut may split, repeat, reorder or skip calls. It may if they run only known code.

Known code is that of ComfyUI, PyTorch and this pack. Other code may count its calls, keep its arguments or combine the
rows of a batch. Each find function names the first unknown code, or returns "". See docs/design/recorded-models.md.
"""

from __future__ import annotations

import functools
import itertools
import types
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import comfy.samplers
import torch
from comfy.patcher_extension import WrappersMP

from ...comfy_internals import boundary
from ...comfy_internals.host import entries, provenance
from .. import refuse
from . import forms
from . import state as sampling_state

UNKNOWN_SAMPLING = "the changed sampling code of this ComfyUI"
STEP_CALLBACKS = ("on_prepare_state", "on_apply_hooks")  # a patcher runs them in every call of calc_cond_batch
STEP_METHODS = ("prepare_state", "apply_hooks", "prepare_hook_patches_current_keyframe")  # likewise


def find_in_step(model: Any, conds: list[Any], options: dict[str, Any]) -> str:
    """Searches the code that calc_cond_batch runs around a BaseModel's diffusion model.

    Forms.is_modified and batching.has_patches cover the inside of that model.
    """
    if not boundary.is_on(boundary.Feature.SPLIT_STEPS):
        return UNKNOWN_SAMPLING
    for function in _list_step_functions(model.current_patcher, options):
        if not provenance.is_known(function):
            return provenance.describe_unknown(function)
    if found := find_in_calls([comfy.samplers._calc_cond_batch], list_step_objects(model, conds)):
        return found
    run = getattr(forms.of(model), "recorded_run", None)
    modules = (v for control in _list_controls(conds) for v in vars(control).values() if isinstance(v, torch.nn.Module))
    return next(filter(None, (sampling_state.code_searches.find_once_per_run(module, run) for module in modules)), "")


def list_step_objects(model: Any, conds: list[Any]) -> list[Any]:
    """Returns a BaseModel and the objects of its conditions, whose methods a step may call."""
    found = [model, model.model_sampling, model.latent_format, *_list_controls(conds)]
    for condition in _list_conditions(conds):
        hooks = refuse.list_hooks(condition)
        found += [*(condition.get("model_conds") or {}).values(), condition.get("hooks")]
        found += [*hooks, *(hook.hook_keyframe for hook in hooks)]
    return found


def find_in_calls(functions: Iterable[Any], objects: Iterable[Any]) -> str:
    """Searches functions, and the global functions and methods of the objects that they can call.

    It is a reachability search by name, so a replaced method that these functions never call does not count.
    """
    owners = {id(owner): owner for value in objects for owner in (value, *type(value).__mro__)}
    scopes = [getattr(owner, "__dict__", {}) for owner in owners.values() if owner is not torch.nn.Module]
    pending, followed, reached = list(functions), set(), set(provenance.AUXILIARY_METHODS)
    while pending:
        layers = [layer for value in pending for layer in provenance.unwrap(value)]
        names: set[str] = set()
        pending = []
        for layer in layers:
            origin = provenance.find_origin(layer)
            if origin not in provenance.KNOWN_ORIGINS:
                return provenance.describe_unknown(layer)
            if origin in provenance.COMFYUI_ORIGINS and isinstance(layer, types.FunctionType) and layer not in followed:
                followed.add(layer)
                names.update(used := _list_names(layer.__code__))
                imported = _list_callables(layer.__globals__, used)  # ComfyUI also imports functions of libraries
                pending += [value for value in imported if provenance.find_origin(value) != provenance.LIBRARY]
        pending += [value for scope in scopes for value in _list_callables(scope, names - reached)]
        reached |= names
    return ""


def find_in_modules(root: torch.nn.Module, methods: Iterable[str] = ()) -> str:
    """Searches a module tree. methods names its entry points beside forward. Any hook counts as unknown."""
    classes = set()
    for name, module in root.named_modules():
        if module._forward_hooks or module._forward_pre_hooks or entries.has_replaced_method(module):
            return f"the patched module {name or type(root).__name__}"
        classes.add(type(module))
    found = provenance.find_global_hooks() or provenance.find_patched_modules(root)
    return next(iter(found or provenance.CodeWatch(classes, methods).find_replaced()), "")


def find_in_part(patcher: Any, methods: Iterable[str]) -> str:
    """Searches the model of a VAE or an upscale model, including the patches that loading it will apply."""
    for name in (*patcher.object_patches, *patcher.injections, *patcher.weight_wrapper_patches):
        return f"the patch {name}"
    return find_in_modules(patcher.model, methods)


class SearchCache:
    """The result for each ControlNet's module, with a reference to the run that it was found in."""

    def __init__(self) -> None:
        self._searched: weakref.WeakKeyDictionary[torch.nn.Module, tuple[object, str]] = weakref.WeakKeyDictionary()

    def find_once_per_run(self, module: torch.nn.Module, run: object) -> str:
        """A search of a module tree takes too long for every step."""
        if run is None:
            return find_in_modules(module)
        if module not in self._searched or self._searched[module][0] != weakref.ref(run):
            self._searched[module] = weakref.ref(run), find_in_modules(module)
        return self._searched[module][1]


def _list_step_functions(patcher: Any, options: dict[str, Any]) -> Iterator[Any]:
    """Yields the callbacks and wrappers that run inside batching.compute."""
    wrappers = (options.get("transformer_options") or {}).get("wrappers") or {}
    outer = wrappers.get(WrappersMP.CALC_COND_BATCH) or {}
    yield from _flatten([outer[key] for key in itertools.dropwhile(lambda key: key != provenance.OWN_WRAPPER, outer)])
    yield from _flatten([wrappers.get(WrappersMP.APPLY_MODEL), wrappers.get(WrappersMP.DIFFUSION_MODEL)])
    yield from _flatten([patcher.weight_wrapper_patches, *map(patcher.callbacks.get, STEP_CALLBACKS)])
    yield options.get("model_function_wrapper")
    yield from (vars(owner).get(name) for owner in (patcher, *type(patcher).__mro__) for name in STEP_METHODS)


def _flatten(nested: Any) -> Iterator[Any]:
    if isinstance(nested, (dict, list)):
        for value in nested.values() if isinstance(nested, dict) else nested:
            yield from _flatten(value)
    else:
        yield nested


def _list_conditions(conds: list[Any]) -> list[dict[str, Any]]:
    return [condition for listed in conds for condition in listed or []]


def _list_controls(conds: list[Any]) -> Iterator[Any]:
    for condition in _list_conditions(conds):
        control = condition.get("control")
        while control is not None:
            yield control
            control = getattr(control, "previous_controlnet", None)


def _list_callables(scope: Any, names: Iterable[str]) -> list[Any]:
    """Returns the code that a namespace has under these names."""
    values = (scope[name] for name in sorted(scope.keys() & names))
    code = (v.fget if isinstance(v, property) else v.__func__ if isinstance(v, classmethod) else v for v in values)
    return [value for value in code if callable(value) and not isinstance(value, torch.nn.Module)]


@functools.lru_cache(1 << 10)
def _list_names(code: types.CodeType) -> frozenset[str]:
    return frozenset(provenance.list_names(code))
