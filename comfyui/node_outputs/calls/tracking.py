# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Follows each model from its loader through all nodes. ComfyUI's cache keeps a changed model for later prompts."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import types
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import execution
import nodes
import torch

from ...prompts import moves
from . import model_state, pack_code
from .model_settings import LoadedSettings

log = logging.getLogger("distorch")

USERS_CLASS = "distorch_users_class"  # An attribute of a class that runs in the place of a node's own.
WORKFLOW_INPUT = "extra_pnginfo"  # This hidden input is large, and holds only JSON.
COMPUTED_TYPES = {"CONDITIONING", "IMAGE", "LATENT"}

Inputs = dict[str, Any]


@dataclasses.dataclass
class History:
    """What is known about one loaded model, which all clones of its patcher share."""

    has_known_loader: bool = False  # A split model could replace its loader.
    changed_by: str = ""  # The class of the first node that may have changed it in place.
    loaded_code: frozenset[int] = frozenset()  # The ids of model_state.list_added_code.


def find_class(instance: Any) -> Any:
    """Returns the class that a node has in the user's prompt."""
    return getattr(type(instance), USERS_CLASS, type(instance))


class _Watch:
    """Notices whether a node changes some models."""

    def __init__(self, models: list[torch.nn.Module], parts: list[Any], sampled: list[torch.Tensor]) -> None:
        self.models = models
        self._parts = parts
        self._sampled = sampled
        self._before = self._read()

    def has_changed(self) -> bool:
        return self._read() != self._before

    def _read(self) -> list[Any]:
        return [model_state.take_snapshot(self._parts), *map(model_state.read_sample, self._sampled)]


class Tracker:
    """Keeps the History of each loaded model. Only the thread that executes nodes uses it."""

    def __init__(self) -> None:
        self._settings: weakref.WeakKeyDictionary[torch.nn.Module, LoadedSettings] = weakref.WeakKeyDictionary()
        self._histories: weakref.WeakKeyDictionary[torch.nn.Module, History] = weakref.WeakKeyDictionary()
        self._names: dict[type, str] = {}

    def find_history(self, module: torch.nn.Module) -> History | None:
        return self._histories.get(module)

    def list_changed_settings(self, patcher: Any) -> dict[str, str]:
        """Returns the settings of a MODEL's modules that differ from those with which a node has first returned it."""
        return self._find_settings(patcher.model).list_changes(patcher)

    def may_have_changed_model(self) -> bool:
        """Returns whether a node may have written into a loaded model. Without any History, nothing is known."""
        return not self._histories or any(history.changed_by for history in self._histories.values())

    def is_replaceable_loader(self, cls: type) -> bool:
        return moves.has_replacement(self._name_class(cls))

    def are_unchanged(self, modules: Iterable[torch.nn.Module]) -> bool:
        """Returns whether each of some models has a History, and no node has changed it."""
        return all((history := self._histories.get(module)) and not history.changed_by for module in modules)

    def install(self) -> None:
        """Call it before the other hooks of get_output_data are installed, because they run further nodes."""
        original = execution.get_output_data

        @functools.wraps(original)
        async def get_output_data(
            prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
        ) -> Any:
            with self.following(find_class(obj), input_data_all) as outputs:
                result = await original(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)
                outputs.append(result[0])
            return result

        execution.get_output_data = get_output_data

    @contextlib.contextmanager
    def following(self, cls: type, inputs: Inputs) -> Iterator[list[Any]]:
        """Surrounds a node. The caller appends the node's outputs to the list."""
        name = self._name_class(cls)
        watches = []
        with self._distrusting_on_error(name):
            watches = self._receive(name, cls, inputs)
        outputs: list[Any] = []
        try:
            yield outputs
        finally:
            with self._distrusting_on_error(name):
                for module in [model for watch in watches if watch.has_changed() for model in watch.models]:
                    self._distrust(module, name)
                if outputs:
                    self._note_outputs(outputs[0], moves.has_replacement(name))

    @contextlib.contextmanager
    def _distrusting_on_error(self, name: str) -> Iterator[None]:
        """Another pack's value may be any object. An error in here must not fail its node."""
        try:
            yield
        except Exception as error:
            log.debug("distorch: cannot follow the models of the node %s: %r", name, error)
            for module in list(self._histories):
                self._distrust(module, name)

    def _name_class(self, cls: type) -> str:
        if cls not in self._names:
            self._names = {known: name for name, known in nodes.NODE_CLASS_MAPPINGS.items()}
            self._names.setdefault(cls, cls.__name__)
        return self._names[cls]

    def _note_outputs(self, outputs: list[list[Any]], is_known_loader: bool) -> None:
        for model in (value for values in outputs for value in values):
            patcher = model_state.find_patcher(model) if is_known_loader or model_state.is_patcher(model) else None
            if patcher is model and patcher is not None:
                self._find_settings(patcher.model)
            if patcher is None or patcher.model in self._histories:
                continue
            if history := History(has_known_loader=True) if is_known_loader else self._find_reloaded(patcher):
                loaded_code = frozenset(map(id, model_state.list_added_code(patcher.model)))
                self._histories[patcher.model] = dataclasses.replace(history, loaded_code=loaded_code)

    def _find_reloaded(self, patcher: Any) -> History | None:
        """A node that compiles a model first has ComfyUI repeat its loader without dynamic VRAM."""
        source = patcher
        while source is not None and source.model is patcher.model:
            source = vars(source).get("parent")
        is_reloaded = source is not None and _is_dynamic(source) and not _is_dynamic(patcher)
        return self._histories.get(source.model) if is_reloaded else None

    def _find_settings(self, model: torch.nn.Module) -> LoadedSettings:
        if model not in self._settings:
            self._settings[model] = LoadedSettings(model)
        return self._settings[model]

    def _receive(self, name: str, cls: Any, inputs: Inputs) -> list[_Watch]:
        """Watches each model that a node may patch, because not all nodes use a clone."""
        if not self._histories:
            return []
        given = [value for key, listed in inputs.items() if key != WORKFLOW_INPUT for value in listed]
        reachable = list(model_state.list_reachable(given))
        modules = [value for value in reachable if isinstance(value, torch.nn.Module) and value in self._histories]
        if not modules:
            return []
        is_own = pack_code.is_own_node(cls, ())
        if _has_unknown_code(reachable) or is_own and not pack_code.is_own_node(cls):
            for module in modules:
                self._distrust(module, name)
            return []
        if not is_own:
            return self._watch_pack_node(modules, reachable)
        kinds = {kind for kind in cls.RETURN_TYPES if type(kind) is str}
        may_encode = "VAE" not in kinds and "VAE" in map(_name_type, given)
        if may_encode or kinds & COMPUTED_TYPES:  # Loading a model changes its modules, and may evict another one.
            return []
        patched = filter(None, (model_state.find_patcher(value) for value in given if _name_type(value) in kinds))
        return [_Watch([patcher.model], model_state.list_parts(patcher.model), []) for patcher in patched]

    def _watch_pack_node(self, models: list[torch.nn.Module], reachable: list[Any]) -> list[_Watch]:
        """A node that loads one of its models onto a GPU counts as having changed all of them."""
        trusted = [model for model in models if not self._histories[model].changed_by]
        if not trusted:
            return []
        parts = []
        sampled = []
        for value in reachable:
            if isinstance(value, torch.nn.Module):
                parts += model_state.list_parts(value)
                sampled += model_state.choose_sampled([*value.parameters(), *value.buffers()])
            elif not issubclass(type(value), model_state.LEAF_TYPES) and (patcher := model_state.find_patcher(value)):
                patches = model_state.list_reachable([patcher.patches])
                sampled += model_state.choose_sampled(each for each in patches if isinstance(each, torch.Tensor))
                parts += _list_tokenisers(value)
        return [_Watch(trusted, parts, sampled)]

    def _distrust(self, module: torch.nn.Module, name: str) -> None:
        history = self._histories.setdefault(module, History())
        history.changed_by = history.changed_by or name


def _list_tokenisers(holder: Any) -> list[Any]:
    """Returns the tokeniser of a text encoder, with those of its parts."""
    tokeniser = vars(holder).get(model_state.TOKENISER[1])
    return [tokeniser, *model_state.list_helpers(tokeniser)] if hasattr(tokeniser, "__dict__") else []


def _is_dynamic(patcher: Any) -> bool:
    return hasattr(patcher, "is_dynamic") and bool(patcher.is_dynamic())


def _name_type(value: Any) -> str:
    """Returns the socket type of a MODEL, a CLIP or a VAE."""
    return "MODEL" if model_state.is_patcher(value) else type(value).__name__


def _has_unknown_code(reachable: list[Any]) -> bool:
    """Returns whether a node may pass its model to another of its inputs, such as a sampler or a detailer's hook."""
    plain = [value for value in reachable if not issubclass(type(value), model_state.LEAF_TYPES)]
    plain = [value for value in plain if not model_state.is_patcher(value)]  # A loader may have its own class.
    codes = {value if isinstance(value, types.FunctionType) else type(value) for value in plain}
    return any(pack_code.is_of_pack(code) and not pack_code.is_known_code(code) for code in codes)
