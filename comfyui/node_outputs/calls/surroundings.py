# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the code and the constants that a model call can reach, such as those of the sampler and the guider.

It is a reachability search by name, so a function that a pack has replaced counts only if the call can use it.
provenance.CodeWatch covers PyTorch's layers, comfy.ops and the attention kernels.
"""

from __future__ import annotations

import json
import operator
import types
import weakref
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch

from ...comfy_internals.host import provenance
from . import pack_code
from .model_state import SCALARS

# These choose devices and kernels, or report progress. They differ between ComfyUI and a child, and keep the formula.
IGNORED_MODULES = tuple(
    f"comfy.{name}"
    for name in "cli_args ldm.modules.attention memory_management model_management model_prefetch multigpu ops "
    "pinned_memory quant_ops".split()
)
IGNORED_NAMES = frozenset(
    "CoreModelPatcher ProgressBar PROGRESS_BAR_ENABLED PROGRESS_BAR_HOOK detail model_trange tqdm trange "
    "optimized_attention optimized_attention_for_device optimized_attention_masked _load_list clone detach load "
    "partially_load partially_unload patch_model unpatch_model __del__".split()
) | (provenance.AUXILIARY_METHODS - {"__init__"})
# These run before a sampling's call. A search by name would take them for the sampler's method of the same name.
CALLERS = ("comfy.sample.sample", "comfy.samplers.sample")
MAX_CONSTANT_DEPTH = 4

Namespace = Mapping[str, Any]
# Two JSON objects by Slot.label: the name of any other code that a slot holds, and the value of each constant.
Description = tuple[str, str]
OVERRIDE_MARK = "class attribute "


class Slot(NamedTuple):
    owner: str  # The name of a Python module or of a class.
    name: str
    namespace: Namespace

    @property
    def label(self) -> str:
        return f"{self.owner}.{self.name}"


class Surroundings:
    """The result of one search. It holds no object of a model."""

    def __init__(self, functions: Iterable[Any], classes: Iterable[type], names: Iterable[str]) -> None:
        """names are those of the classes' methods that the call begins with."""
        search = _Search(classes, {"__call__", "forward", *names})
        search.run(functions)
        slots = sorted(search.slots.values(), key=lambda slot: slot.label)
        self.foreign = [slot.label for slot in slots if _is_foreign(slot)] + search.foreign
        self._code = json.dumps({slot.label: _name_other_code(slot) for slot in slots})
        self._constants = [slot for slot in slots if _is_constant(slot)]
        self._namespaces = [slot.namespace for slot in slots]
        self._names = [slot.name for slot in slots]
        self._searched = list(search.namespaces.values())
        self._functions = list(map(weakref.ref, search.followed))  # A node's closure may hold a model.
        self._codes = [function.__code__ for function in search.followed]
        self._state = self._read_state()

    def is_current(self) -> bool:
        """Returns False once a reached name has got another value, or may be hidden by a new one."""
        values, sizes = self._read_state()
        functions = (reference() for reference in self._functions)
        if any(
            function is not None and function.__code__ is not code for function, code in zip(functions, self._codes)
        ):
            return False
        return sizes == self._state[1] and all(map(operator.is_, values, self._state[0]))

    def describe(self) -> Description:
        return self._code, json.dumps({slot.label: repr(slot.namespace[slot.name]) for slot in self._constants})

    def _read_state(self) -> tuple[list[Any], list[int]]:
        values = [namespace.get(name) for namespace, name in zip(self._namespaces, self._names)]
        return values, list(map(len, self._searched))


def find_difference(own: Description, other: Description) -> str:
    """Returns the label of a slot that differs between two processes, or "".

    They may reach different slots, because their models have different layers for loading weights.
    """
    for own_text, other_text in zip(own, other):
        if own_text == other_text:
            continue
        ours = json.loads(own_text)
        theirs = json.loads(other_text)
        for label in sorted(ours.keys() | theirs.keys()):
            values = [slots[label] for slots in (ours, theirs) if label in slots]
            if values[0] != values[-1] or len(values) == 1 and values[0].startswith(OVERRIDE_MARK):
                return label
    return ""


class _Search:
    def __init__(self, classes: Iterable[type], names: set[str]) -> None:
        self.slots: dict[tuple[int, str], Slot] = {}
        self.namespaces: dict[int, Namespace] = {}
        self.followed: dict[types.FunctionType, None] = {}
        self.foreign: list[str] = []  # The names of the first functions that are another pack's.
        self._classes: dict[type, set[str]] = {}  # The names that have been looked up in each.
        self._names = names
        self._pending: list[Any] = []
        for cls in classes:
            self._add_class(cls)

    def run(self, functions: Iterable[Any]) -> None:
        self._pending += functions
        self.foreign = [provenance.describe_unknown(code) for code in self._pending if _has_foreign_layer(code)]
        while self._visit_classes() or self._pending:
            while self._pending:
                self._follow(self._pending.pop())

    def _add_class(self, cls: type) -> None:
        for base in cls.__mro__:
            if base not in self._classes and _is_searched(base):
                self._classes[base] = set()
                self.namespaces[id(base)] = vars(base)

    def _visit_classes(self) -> bool:
        """Returns whether it has found a further attribute."""
        count = len(self.slots)
        for cls, visited in list(self._classes.items()):
            members = vars(cls)
            for name in (members.keys() & self._names) - visited:
                visited.add(name)
                self.slots[id(cls), name] = Slot(f"{cls.__module__}.{cls.__qualname__}", name, members)
                self._pending.append(_find_code(members[name]))
        return len(self.slots) > count

    def _follow(self, code: Any) -> None:
        for function in provenance.unwrap(code):
            if not isinstance(function, types.FunctionType) or function in self.followed:
                continue
            self.followed[function] = None
            if _is_searched(function):
                names = set(provenance.list_names(function.__code__)) - IGNORED_NAMES
                self._names |= {name for name in names if not name.startswith("__")}
                self._visit_module(function.__globals__, names, set())

    def _visit_module(self, members: Namespace, names: set[str], seen: set[int]) -> None:
        """Visits the global variables with these names, and chains such as comfy.utils.common_upscale."""
        seen.add(id(members))
        self.namespaces[id(members)] = members
        for name in members.keys() & names:
            if f"{members['__name__']}.{name}" in CALLERS:
                continue
            value = members[name]
            is_new = (id(members), name) not in self.slots
            self.slots[id(members), name] = Slot(members["__name__"], name, members)
            if value is torch:
                self._visit_torch(names)
            elif isinstance(value, types.ModuleType):
                is_comfyui = value.__name__.partition(".")[0] in ("comfy", "comfy_extras")
                if is_comfyui and not value.__name__.startswith(IGNORED_MODULES) and id(vars(value)) not in seen:
                    self._visit_module(vars(value), names, seen)
            elif isinstance(value, type) and is_new:
                self._add_class(value)
                if _is_searched(value) and not issubclass(value, torch.nn.Module) and "__init__" in vars(value):
                    self.slots[id(value), "__init__"] = Slot(
                        f"{value.__module__}.{value.__qualname__}", "__init__", vars(value)
                    )
                    self._pending.append(vars(value)["__init__"])
            elif is_new:
                self._pending.append(value)

    def _visit_torch(self, names: set[str]) -> None:
        for name in filter(provenance.is_operation, vars(torch).keys() & names):
            self.slots[id(torch), name] = Slot("torch", name, vars(torch))


def _is_searched(code: Any) -> bool:
    """Returns whether a function or a class is ComfyUI's, and takes part in a formula."""
    module = code.__globals__.get("__name__") if isinstance(code, types.FunctionType) else code.__module__
    if str(module).startswith(IGNORED_MODULES) or provenance.find_origin(code) == provenance.DISTORCH:
        return False
    return pack_code.is_known_code(code)


def _find_code(value: Any) -> Any:
    """Returns the function of a class's attribute."""
    if isinstance(value, property):
        return value.fget
    return pack_code.remove_wrappers(value.__func__ if isinstance(value, (classmethod, staticmethod)) else value)


def _has_foreign_layer(code: Any) -> bool:
    """Returns whether code or its wrapper is another pack's. An object counts by its class."""
    layers = [
        layer if isinstance(layer, (type, types.FunctionType)) else type(layer) for layer in provenance.unwrap(code)
    ]
    foreign = (layer for layer in layers or [type(code)] if pack_code.is_of_pack(layer))
    return any(not pack_code.is_known_code(layer) and not _is_generated(layer) for layer in foreign)


def _is_generated(code: Any) -> bool:
    """Returns whether Python has compiled a method from a string, as it does for a dataclass."""
    return code.__name__.startswith("__") and provenance.find_file(code) == "<string>"


def _is_foreign(slot: Slot) -> bool:
    code = _find_code(slot.namespace[slot.name])
    if isinstance(code, types.ModuleType):
        return False
    # A node's closure in one of ComfyUI's own modules may hold any values.
    is_of_node = (
        slot.owner.startswith("comfy.") and isinstance(code, types.FunctionType) and provenance.is_foreign(code)
    )
    return _has_foreign_layer(code) or is_of_node and not _is_generated(code)


def _name_other_code(slot: Slot) -> str:
    """Names the function, class or Python module in a slot, unless it was defined there."""
    value = _find_code(slot.namespace[slot.name])
    if isinstance(value, types.ModuleType):
        return "" if value.__name__.rpartition(".")[2] == slot.name else value.__name__
    code = provenance.remove_overrides(value)
    name = f"{getattr(code, '__module__', '')}.{getattr(code, '__qualname__', type(code).__name__)}"
    if not callable(code) or name == slot.label or slot.owner == "torch":
        return ""
    return name if isinstance(slot.namespace, dict) else OVERRIDE_MARK + name  # It may hide a method of a base class.


def _is_constant(slot: Slot) -> bool:
    """Returns whether a slot holds plain data that must be equal in both processes.

    Some constants of comfy.ldm describe the hardware, so CodeWatch compares that package with its source instead.
    """
    return not slot.owner.startswith("comfy.ldm") and _is_plain(slot.namespace[slot.name], MAX_CONSTANT_DEPTH)


def _is_plain(value: Any, depth: int) -> bool:
    if type(value) in (list, tuple, dict):
        items = [*value.keys(), *value.values()] if isinstance(value, dict) else value
        return depth > 0 and all(_is_plain(item, depth - 1) for item in items)
    return type(value) in SCALARS
