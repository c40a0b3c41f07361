# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes the key of a model call: a sampling, an encoding or a decoding."""

from __future__ import annotations

import inspect
import logging
import sys
from typing import Any, NamedTuple

import torch

from ...comfy_internals.host import provenance, speed
from ...comfy_internals.host.call_cache import Call
from ...lru import LRU
from . import model_state, pack_code
from .description import Describer, NoKey, digest_description
from .digests import RecentDigests
from .surroundings import Description, Surroundings
from .tracking import History, Tracker

log = logging.getLogger("distorch")

SAMPLING = "CFGGuider.sample"
ENTRY_METHODS = ("encode_token_weights", "encode", "decode")  # ComfyUI calls them on a model, beside forward.
# Another GPU or CPU may round these tensors of a sampling differently, so results.py compares their values.
ROUNDED_ARGUMENTS = ("sigmas", "noise", "latent_image")
MAX_SEARCHES = 32  # The size of the cache of reachability searches.


class Key(NamedTuple):
    whole: str  # The digest of all arguments, including the models.
    surroundings: Description = ("", "")  # The reachable code and constants, which the digests do not cover.


def bind(call: Call) -> inspect.BoundArguments:
    """Returns the arguments of a sampling by their names."""
    arguments = inspect.signature(call.function).bind(*call.args, **call.kwargs)
    arguments.apply_defaults()
    return arguments


def list_parts(value: Any) -> list[torch.Tensor]:
    """Returns a tensor, or those of a latent with both video and audio."""
    return list(value.unbind()) if value.is_nested else [value]


class Keys:
    """Computes keys. Only the thread that executes nodes uses it."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.digests = RecentDigests()
        self._searches: LRU[Any, Surroundings] = LRU(MAX_SEARCHES)

    def compute(self, call: Call) -> Key:
        """Returns a call's key, or raises NoKey. It omits the values of ROUNDED_ARGUMENTS."""
        describer = Describer(self.tracker.find_history, self.digests)
        described, surroundings = self._describe(call, describer)
        return Key(digest_description(described), surroundings)

    def _describe(self, call: Call, describer: Describer) -> tuple[list[Any], Description]:
        try:
            arguments = _list_sampling_arguments(call) if call.method == SAMPLING else _list_arguments(call)
            values = describer.describe(arguments)
            if describer.has_compiled_module and call.method != SAMPLING:
                raise NoKey(speed.COMPILE)
            version = getattr(sys.modules.get("comfyui_version"), "__version__", "")
            return [call.method, version, values], self._describe_code(call, describer)
        except NoKey:
            raise
        except Exception as error:  # An argument may be any object.
            log.debug("distorch: cannot describe a call of %s", call.method, exc_info=True)
            raise NoKey(f"a value that cannot be compared ({type(error).__name__})") from None

    def _describe_code(self, call: Call, describer: Describer) -> Description:
        for hook in provenance.find_global_hooks():
            raise NoKey(hook)
        classes = set(describer.classes)
        for module, history in describer.models.items():
            _check_modules(module, history)
            classes |= history.classes
        surroundings = self._search(call, list(describer.functions), frozenset(classes))
        for name in surroundings.foreign:
            raise NoKey(f"the replaced {name}")
        return surroundings.describe()

    def _search(self, call: Call, functions: list[Any], classes: frozenset[type]) -> Surroundings:
        """Returns the code and constants that a call can reach, from a cache if they are unchanged.

        The cache uses code objects and names, because a node makes new closures and classes each time it runs.
        """
        name = (call.method, frozenset(function.__code__ for function in functions), _name_classes(classes))
        known = self._searches.get(name)
        if known is None or not known.is_current():
            known = Surroundings([call.function, *functions], classes, [call.method.rpartition(".")[2]])
        self._searches[name] = known
        return known


def _name_classes(classes: frozenset[type]) -> frozenset[Any]:
    """Returns classes and their bases as a cache key. A class that a function has defined counts by its name."""

    def name(cls: type) -> Any:
        is_listed = getattr(sys.modules.get(cls.__module__), "__dict__", {}).get(cls.__name__) is cls
        return cls if is_listed else f"{cls.__module__}.{cls.__qualname__}"

    return frozenset(name(base) for cls in classes for base in cls.__mro__)


def _list_arguments(call: Call) -> list[Any]:
    """Returns a call's arguments without classes, because a node's method gets a class that holds the prompt."""
    return [[value for value in call.args if not isinstance(value, type)], call.kwargs]


def _outline(value: Any) -> list[Any]:
    return [[part.dtype, part.shape] for part in list_parts(value)]


def _list_sampling_arguments(call: Call) -> list[Any]:
    arguments = dict(bind(call).arguments)
    guider = arguments.pop("self")
    callback = arguments.pop("callback")
    if callback is not None and not provenance.is_comfyui_code(callback):  # It may need every step, or change one.
        raise NoKey(provenance.describe_unknown(callback))
    del arguments["disable_pbar"]
    for name in ROUNDED_ARGUMENTS:
        arguments[name] = _outline(arguments[name])
    return [type(guider), _list_members(guider), arguments]


def _list_members(guider: Any) -> dict[str, Any]:
    members = {name: value for name, value in vars(guider).items() if name not in model_state.SAMPLING_ATTRIBUTES}
    if members.get("model_options") is guider.model_patcher.model_options:
        del members["model_options"]
    return members


def _check_modules(root: torch.nn.Module, history: History) -> None:
    """Raises NoKey if another pack has replaced code of a model. The classes of its loader count as a part of that."""
    if history.code_watch is None:
        bases = {base for cls in set(map(type, model_state.list_parts(root))) for base in _list_own_classes(cls)}
        history.classes = frozenset(bases)
        layers = [cls for cls in bases if issubclass(cls, torch.nn.Module)]
        history.code_watch = provenance.CodeWatch(sorted(layers, key=repr), ENTRY_METHODS, pack_code.remove_wrappers)
    for name in history.code_watch.find_replaced():
        raise NoKey(name)
    for code in model_state.list_added_code(root):
        if id(code) not in history.loaded_code and provenance.is_foreign(code):
            raise NoKey(provenance.describe_unknown(code))


def _list_own_classes(cls: type) -> list[type]:
    """Returns a class of ComfyUI or PyTorch itself, and otherwise such bases of it."""
    if provenance.find_origin(cls) in (*pack_code.OWN_ORIGINS, provenance.TORCH):
        return [cls]
    return [own for base in cls.__bases__ for own in _list_own_classes(base)]
