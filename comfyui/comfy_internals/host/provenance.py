# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the code of a model that a node pack has replaced, in ComfyUI's classes or in its Python modules.

The search starts at the model's forward and follows the names in the bytecode. Code counts as replaced if another
pack's file defines it, or if it differs from the code at the time of loading. A constant also counts if it differs
from the source. Code that the model cannot reach, such as a sampler or another family's blocks, does not count. Nor
does ComfyUI's memory management.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import sys
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import comfy.utils
import torch

from . import literals, speed

COMFYUI, DISTORCH, TORCH, LIBRARY, PACK = "ComfyUI", "distorch", "PyTorch", "library", "pack"  # origins of a file
COMFYUI_NODES = "ComfyUI's nodes"  # the origin of its files outside the package comfy
COMFYUI_ORIGINS = (COMFYUI, COMFYUI_NODES)
KNOWN_ORIGINS = (*COMFYUI_ORIGINS, TORCH, DISTORCH)
# The keys under which the pack adds its own wrappers to a model.
OWN_WRAPPER = "distorch"  # batching.compute
SHARING_WRAPPER = "distorch_shared_steps"  # SharedSampling, which only divides a call
# Prefixes of the Python modules whose functions are part of a model's formula.
FORMULA_MODULES = ("comfy.ldm", "comfy.ops", "comfy.rmsnorm", "comfy.taesd", "torch.nn")
MEMORY_FUNCTIONS = frozenset(("cast_bias_weight", "uncast_bias_weight", "run_every_op"))  # in comfy.ops
LIBRARY_FOLDERS = frozenset(("site-packages", "dist-packages"))
# These count as PyTorch, because ComfyUI's models use their layers.
LAYER_LIBRARIES = frozenset(("einops", "spandrel", "spandrel_extra_arches", "torchaudio", "torchvision"))
ATTENTION = "comfy.ldm.modules.attention"
OPERATION_MODULES = ("torch", "torch.fft", "torch.linalg", "torch.special")
MEMORY_OPERATIONS = frozenset(("to", "cpu", "cuda", "empty", "empty_like", "pin_memory", "record_stream"))
AUXILIARY_METHODS = frozenset(("__init__", "memory_required"))  # they compute no part of a result
MAX_WRAPPERS = 16  # around one function

_CONSTANT_TYPES = (bool, int, float, str, tuple, list, dict, set, type(None))
# Methods of tensors that the bytecode calls without their names.
_OPERATORS = {
    f"__{kind}{name}__" for name in ("add", "sub", "mul", "truediv", "matmul", "pow") for kind in ("", "r", "i")
}
_OPERATORS |= {"__neg__", "__getitem__", "__setitem__"}
_IGNORED_METHODS = frozenset(dir(torch.nn.Module)) - {"forward", "__call__"}
_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))  # the rest of the pack lies beside it
# The embedded Python of ComfyUI's Windows build has its standard library in an archive. A module's __file__ is a path
# below that archive, and the file name of its code is a relative path. The group is the top-level module.
_ARCHIVED_MODULE = re.compile(r"(?:.*[\\/]python\w*\.zip[\\/])?(\w+)(?:[\\/].*)?\.pyc?")

Slot = tuple[Any, str]  # a class or a Python module, and the name of an attribute


def find_origin(value: Any) -> str:
    """Returns the origin of a function, a class or the class of an object."""
    return find_file_origin(find_file(value))


def remove_overrides(function: Any) -> Any:
    """Returns a function without this pack's wrappers."""
    while hasattr(function, "__wrapped__") and find_origin(function) == DISTORCH:
        function = function.__wrapped__
    return function


def is_foreign(value: Any, is_method: bool = False) -> bool:
    """Returns whether a node or another pack defines a callable, or a function that it wraps.

    ComfyUI imports functions from libraries, but no library except PyTorch defines the methods of its classes.
    """
    origins = {find_origin(layer) for layer in unwrap(value)} if callable(value) else set()
    return PACK in origins or COMFYUI_NODES in origins or is_method and LIBRARY in origins


def is_known(value: Any) -> bool:
    """Returns whether a callable, and each function that it wraps, comes from ComfyUI, PyTorch or distorch."""
    layers = list(unwrap(value))
    layers += [type(layer).__call__ for layer in layers]
    return all(find_origin(layer) in KNOWN_ORIGINS for layer in layers)


def is_comfyui_code(function: Any) -> bool:
    """Returns whether a function or method is ComfyUI's own, for a shortcut that relies on the shape of its loop."""
    function = remove_overrides(getattr(function, "__func__", function))
    return isinstance(function, types.FunctionType) and find_origin(function) in COMFYUI_ORIGINS


def describe_unknown(code: Any) -> str:
    """Names an unknown callable for a notice."""
    return f"another pack's {getattr(code, '__qualname__', type(code).__name__)}"


def changes_formula(function: Any) -> bool:
    """Returns whether a function is another pack's, and not a known dense attention kernel."""
    return is_foreign(function) and getattr(function, "__qualname__", "") not in speed.KJNODES_KERNELS


def find_patched_modules(root: torch.nn.Module) -> list[str]:
    """Names the modules that have another pack's code as an attribute or as a hook."""
    return [
        f"the patched module {name or 'at the top'}"
        for name, m in root.named_modules()
        if any(map(changes_formula, filter(callable, vars(m).values())))
        or any(map(is_foreign, (*m._forward_hooks.values(), *m._forward_pre_hooks.values())))
    ]


def find_global_hooks() -> list[str]:
    """Names the hooks that another pack has registered for all of PyTorch's modules."""
    registry = torch.nn.modules.module
    hooks = (*registry._global_forward_hooks.values(), *registry._global_forward_pre_hooks.values())
    return [f"the global hook {getattr(h, '__qualname__', type(h).__name__)}" for h in hooks if is_foreign(h)]


class CodeWatch:
    """Watches the code that the classes of a model can reach. It holds no module of the model."""

    def __init__(
        self, classes: Iterable[type], methods: Iterable[str] = (), strip: Callable[[Any], Any] = lambda code: code
    ) -> None:
        """methods names the entry points beside forward. strip removes the wrappers of a function that do not count."""
        self._strip = strip
        classes = list(dict.fromkeys(classes))
        reached = _Search(classes, {"forward", "__call__", *methods}).run()
        self._literals = _find_literals(reached)
        self._slots = [s for s in reached if s not in self._literals]
        self._owners, self._names = [owner for owner, _ in self._slots], [name for _, name in self._slots]
        values = [getattr(*slot) for slot in self._slots]
        self._functions = [f for v in values for f in unwrap(v) if isinstance(f, types.FunctionType)]
        # A slot that is replaced already has no baseline, so restoring it is no change.
        self._loaded = {s: _normalise(strip(v)) for s, v in zip(self._slots, values) if not _has_foreign_code(s, strip)}
        built = [(c, "__init__") for c in classes if issubclass(c, torch.nn.Module)]
        self._constructors = [
            s for s in built if s[0].__module__.startswith("comfy.ldm") and _has_foreign_code(s, strip)
        ]
        read = [slot for cls, _ in built for slot in _list_constructor_slots(cls)]
        self._constructors += _list_changed(_find_literals(read))
        self._latest: tuple[object, list[str]] = None, []  # the slots' values and code, and the result for them

    def find_replaced(self) -> list[str]:
        """Names the replaced code. While nothing changes, it only compares references."""
        values = list(map(getattr, self._owners, self._names, itertools.repeat(None)))
        constants = _list_changed(self._literals)
        state = values, constants, [f.__code__ for f in self._functions]
        if not _is_equal(state, self._latest[0]):
            replaced = dict.fromkeys([*self._constructors, *constants, *filter(self._is_replaced, self._slots)])
            self._latest = state, [f"the replaced {owner.__name__}.{name}" for owner, name in replaced]
        return self._latest[1]

    def _is_replaced(self, slot: Slot) -> bool:
        now = _normalise(self._strip(getattr(*slot, None)))
        return _has_foreign_code(slot, self._strip) or not _is_equal([now], [self._loaded.get(slot, now)])


class _Search:
    """A reachability search by name. A name in any reached function reaches that attribute of every class."""

    def __init__(self, classes: list[type], names: set[str]) -> None:
        self._classes, self._names = dict.fromkeys(classes), names
        self._slots: dict[Slot, None] = {}
        self._followed: set[types.FunctionType] = set()

    def run(self) -> list[Slot]:
        size = None
        while size != (size := (len(self._classes), len(self._names))):
            for cls in list(self._classes):
                self._visit_class(cls)
        for name in (self._names | _OPERATORS).intersection(dir(torch.Tensor)):
            if name in _OPERATORS or is_operation(name):
                self._slots[torch.Tensor, name] = None
        return sorted(self._slots, key=lambda slot: (slot[0].__name__, slot[1]))

    def _visit_class(self, cls: type) -> None:
        for base in cls.__mro__:
            for name in (vars(base).keys() & self._names) - _IGNORED_METHODS:
                self._slots[cls, name] = self._slots[base, name] = None  # super() reaches the base's method
                if base is not torch.nn.Module:
                    self._follow(getattr(base, name))

    def _follow(self, value: Any) -> None:
        for function in unwrap(_normalise(value)):
            if not isinstance(function, types.FunctionType) or function in self._followed:
                continue
            self._followed.add(function)
            names = set(list_names(function.__code__)) - MEMORY_FUNCTIONS
            module = sys.modules.get(function.__globals__.get("__name__", ""))
            if module is not None and module is not torch.nn.functional:
                self._names |= {name for name in names if not name.startswith("__")}
                self._visit_module(module, names, set())

    def _visit_module(self, module: types.ModuleType, names: set[str], seen: set[types.ModuleType]) -> None:
        """Visits the global variables with these names, and chains such as comfy.ldm.common_dit.rms_norm."""
        seen.add(module)
        for name in vars(module).keys() & names:
            value = vars(module)[name]
            if isinstance(value, types.ModuleType):
                if value not in seen and value.__name__.partition(".")[0] in ("comfy", "torch"):
                    self._visit_module(value, names, seen)
            elif module.__name__ in OPERATION_MODULES:
                if callable(value) and (module is not torch or is_operation(name)):
                    self._slots[module, name] = None
            elif not callable(value):
                if module.__name__.startswith("comfy.ldm") and module.__name__ != ATTENTION:  # that one selects kernels
                    self._slots[module, name] = None
            elif module.__name__.startswith(FORMULA_MODULES):
                self._slots[module, name] = None
                if not str(getattr(value, "__module__", "")).startswith(FORMULA_MODULES):
                    continue
                if not isinstance(value, type):
                    self._follow(value)
                elif value.__module__.startswith("comfy.ldm"):
                    self._classes[value] = None


@functools.cache
def is_operation(name: str) -> bool:
    """Returns whether a function of PyTorch computes. Packs also replace others, such as torch.load."""
    return name not in MEMORY_OPERATIONS and hasattr(torch.ops.aten, name)


def _list_constructor_slots(cls: Any) -> list[Slot]:
    """Returns the global variables and class attributes that the constructors of one of ComfyUI's classes name."""
    slots: list[Slot] = []
    for base in cls.__mro__:
        if base.__module__.startswith("comfy.ldm") and (code := getattr(vars(base).get("__init__"), "__code__", None)):
            slots += itertools.product((cls, sys.modules.get(base.__module__)), list_names(code))
    return slots


def _find_literals(slots: list[Slot]) -> dict[Slot, Any]:
    """Returns the source's value of each slot that is a literal constant."""
    found = {s: literals.find_literal(*s) for s in slots if type(getattr(*s, literals.UNKNOWN)) in _CONSTANT_TYPES}
    return {slot: value for slot, value in found.items() if value is not literals.UNKNOWN}


def _list_changed(expected: dict[Slot, Any]) -> list[Slot]:
    return [slot for slot, value in expected.items() if not _is_equal([getattr(*slot, None)], [value])]


def _has_foreign_code(slot: Slot, strip: Callable[[Any], Any]) -> bool:
    value = strip(getattr(*slot, None))
    return is_foreign(value, is_method=True) if isinstance(slot[0], type) else changes_formula(value)


def _normalise(value: Any) -> Any:
    """Removes the differences that keep the formula: torch.compile, this pack's overrides and the attention kernel."""
    if not isinstance(value, types.FunctionType):
        return value
    value = remove_overrides(speed.uncompiled(value))
    if speed.kernel_name(value) and not changes_formula(value):
        return getattr(sys.modules.get(ATTENTION), "attention_pytorch", value)
    return value


def _is_equal(a: object, b: object) -> bool:
    with contextlib.suppress(RuntimeError, ValueError):  # tensors and arrays have no truth value
        return a == b
    return False


def list_names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from list_names(constant)


def unwrap(value: Any) -> Iterator[Any]:
    """Yields a callable and the functions that it wraps."""
    for _ in range(MAX_WRAPPERS):
        if isinstance(value, types.MethodType):
            value = value.__func__
        elif isinstance(value, functools.partial):
            value = value.func
        elif callable(value):
            yield value
            value = getattr(value, "__dict__", {}).get("__wrapped__")
        else:
            return


def find_file(value: Any) -> str:
    """Returns the file that defines a function, a class or the class of an object. It is "" for built-in code."""
    if isinstance(value, types.FunctionType):
        return value.__code__.co_filename
    name = (value if isinstance(value, type) else type(value)).__module__
    return getattr(sys.modules.get(name), "__file__", None) or ""


@functools.lru_cache(1 << 13)
def find_file_origin(file: str) -> str:
    """Python's own code counts as PyTorch's. Code that was compiled from a string counts as a pack's."""
    if not file or file.startswith("<"):
        return PACK if file and not file.startswith("<frozen") else TORCH
    if is_standard_file(file):
        return TORCH
    path = os.path.realpath(file)
    for origin, sibling in ((COMFYUI, comfy.utils.__file__), (DISTORCH, _PACKAGE_FOLDER), (TORCH, torch.__file__)):
        if _is_beside(path, sibling):
            return origin
    root = os.path.dirname(os.path.dirname(_resolve_links(comfy.utils.__file__)))
    is_extra = path.startswith(os.path.join(root, "comfy_extras", ""))
    if is_extra or os.path.dirname(path) in (root, os.path.join(root, "comfy_api", "torch_helpers")):
        return COMFYUI_NODES
    folders = set(path.split(os.sep))
    if folders & LIBRARY_FOLDERS:
        return PACK if "custom_nodes" in folders else TORCH if folders & LAYER_LIBRARIES else LIBRARY
    return TORCH if _is_beside(path, os.__file__) else PACK


def is_standard_file(file: str) -> bool:
    """Returns whether a file is part of the standard library, although it is not in that library's folder."""
    if match := _ARCHIVED_MODULE.fullmatch(file):
        return match[1] in sys.stdlib_module_names
    folder, name = os.path.split(file)
    is_installed = folder in (sys.base_prefix, os.path.join(sys.base_prefix, "DLLs"))
    return is_installed and name.removesuffix(".pyd") in sys.stdlib_module_names


def _is_beside(path: str, file: str) -> bool:
    """Returns whether a path is in or below the folder of a file."""
    return path.startswith(os.path.join(os.path.dirname(_resolve_links(file)), ""))


@functools.cache
def _resolve_links(file: str) -> str:
    return os.path.realpath(file)
