# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of a key that no node's inputs show: the history of a model, and the code that its sampling can reach."""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Iterable
from typing import Any, NamedTuple

import comfy.model_patcher
import comfy.samplers
import torch

from ...comfy_internals.host import provenance
from ...comfy_internals.host.call_cache import Call
from ...lru import LRU
from . import model_state, pack_code
from .digests import RecentDigests
from .surroundings import Description, Surroundings
from .tracking import Tracker

SAMPLING = "CFGGuider.sample"
# Another GPU or CPU may round these tensors of a sampling differently, so results.py compares their values.
ROUNDED_ARGUMENTS = ("sigmas", "noise", "latent_image")
MAX_SEARCHES = 32  # The size of the cache of reachability searches.


class NoKey(Exception):
    """A value cannot be compared between two processes. The text completes "because of"."""


class _ModelCode(NamedTuple):
    classes: frozenset[type]  # Those of a model's parts that belong to ComfyUI or PyTorch.
    watch: provenance.CodeWatch


def bind(call: Call) -> inspect.BoundArguments:
    """Returns the arguments of a sampling by their names."""
    arguments = inspect.signature(call.function).bind(*call.args, **call.kwargs)
    arguments.apply_defaults()
    return arguments


def list_parts(value: Any) -> list[torch.Tensor]:
    """Returns a tensor, or those of a latent with both video and audio."""
    return list(value.unbind()) if value.is_nested else [value]


class Keys:
    """Only the thread that executes nodes uses it."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.digests = RecentDigests()
        self._searches: LRU[Any, Surroundings] = LRU(MAX_SEARCHES)
        self._models: weakref.WeakKeyDictionary[torch.nn.Module, _ModelCode] = weakref.WeakKeyDictionary()

    def describe_code(self, models: Iterable[torch.nn.Module], classes: Iterable[type] = ()) -> Description:
        """Returns the code and the constants that a sampling can reach with some models and further classes.

        It raises NoKey if another pack has replaced any of that code, because the replacement may combine rows.
        """
        for hook in provenance.find_global_hooks():
            raise NoKey(hook)
        reached = {comfy.samplers.CFGGuider, comfy.model_patcher.ModelPatcher, *classes}
        for model in models:
            reached |= self._check_model(model)
        surroundings = self._search(frozenset(reached))
        for name in surroundings.foreign:
            raise NoKey(f"the replaced {name}")
        return surroundings.describe()

    def _check_model(self, model: torch.nn.Module) -> frozenset[type]:
        """Returns a model's classes. Only a known loader, such as that for GGUF, may bring its own layers and hooks."""
        history = self.tracker.find_history(model)
        is_known = history is not None and history.has_known_loader
        if model not in self._models:
            classes = set(map(type, model_state.list_parts(model)))
            of_packs = [cls for cls in classes if issubclass(cls, torch.nn.Module) and pack_code.is_of_pack(cls)]
            if of_packs and not is_known:
                raise NoKey(provenance.describe_unknown(min(of_packs, key=repr)))
            bases = frozenset(base for cls in classes for base in _list_own_classes(cls))
            modules = sorted((cls for cls in bases if issubclass(cls, torch.nn.Module)), key=repr)
            self._models[model] = _ModelCode(bases, provenance.CodeWatch(modules, (), pack_code.remove_wrappers))
        for name in self._models[model].watch.find_replaced():
            raise NoKey(name)
        for code in model_state.list_added_code(model):
            if provenance.is_foreign(code) and (history is None or id(code) not in history.loaded_code):
                raise NoKey(provenance.describe_unknown(code))
        return self._models[model].classes

    def _search(self, classes: frozenset[type]) -> Surroundings:
        """Returns the code and constants that a sampling can reach, from a cache if they are unchanged."""
        name = frozenset(f"{base.__module__}.{base.__qualname__}" for cls in classes for base in cls.__mro__)
        known = self._searches.get(name)
        if known is None or not known.is_current():
            known = Surroundings([comfy.samplers.CFGGuider.sample], classes, ["sample"])
        self._searches[name] = known
        return known


def _list_own_classes(cls: type) -> list[type]:
    """Returns a class of ComfyUI or PyTorch itself, and otherwise such bases of it."""
    if provenance.find_origin(cls) in (*pack_code.OWN_ORIGINS, provenance.TORCH):
        return [cls]
    return [own for base in cls.__bases__ for own in _list_own_classes(base)]
