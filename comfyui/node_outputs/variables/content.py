# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Digests the value of a variable without its parts that always differ between processes.

Those are loaded models, devices, the temp folder, and the objects of libraries, such as loggers and locks.
"""

from __future__ import annotations

import collections
import contextlib
import enum
import functools
import hashlib
import itertools
import os
import random
import re
import sys
import types
from collections.abc import Collection, Iterable
from typing import Any

import folder_paths
import numpy as np
import torch

from ...comfy_internals.host import provenance
from ..calls import model_state
from ..calls.digests import digest_tensor
from . import labels, memos

MAX_ITEMS = 200_000  # A list or a set of scalars counts as one.
MAX_DEPTH = 32
MAX_TENSOR_BYTES = 1 << 30
MIN_WEIGHTS = 8  # A dictionary of so many named tensors is a model's state_dict.
SCALARS = frozenset(model_state.SCALARS)
SEQUENCES = (list, tuple, collections.deque)
# The classes of these standard modules only hold the data of their users.
CONTAINER_MODULES = frozenset(
    "abc argparse builtins collections collections.abc configparser queue types typing".split()
)
FIELD_TABLES = ("__dataclass_fields__", "__pydantic_fields__")
DEVICE = re.compile(r"'(cuda|xpu|npu|mlu):\d+'")
ABSOLUTE_PATH = re.compile(r"'(?:/[^/'\\]+/|[A-Za-z]:(?:\\\\|/))[^']*'")  # It matches the repr of a string.


class Incomparable(Exception):
    """Its text completes a sentence about the value."""


def is_image(value: Any) -> bool:
    """Returns whether a value is one of Pillow's images."""
    module = sys.modules.get("PIL.Image")
    return module is not None and issubclass(type(value), module.Image)


def is_constant(value: Any, depth: int = 3) -> bool:
    """Returns whether a value is a number or a table of numbers."""
    if type(value) in (list, tuple):
        return depth > 0 and bool(value) and all(is_constant(each, depth - 1) for each in value)
    return type(value) in (int, float)


def is_key(value: Any) -> bool:
    """Returns whether a value could be the key of a cache: a string, or a tuple of scalars, types and devices."""
    parts = value if type(value) is tuple else (value,)
    kinds = {*SCALARS, torch.dtype, torch.device}
    return all(type(part) in kinds or isinstance(part, os.PathLike) for part in parts)


def is_memo(value: Any, modules: labels.Modules) -> bool:
    """Returns whether a value is a pack's function behind functools.lru_cache. It counts as a dictionary."""
    function = value.__func__ if type(value) in (staticmethod, classmethod) else value
    return type(function) is memos.WRAPPER and modules.is_pack_file(provenance.find_file(function.__wrapped__))


class Content:
    """The content of one value at one time. Its constructor raises Incomparable."""

    def __init__(self, value: Any, modules: labels.Modules, has_paths: bool) -> None:
        """has_paths is False in a comparison between two PCs. All absolute paths are then equal."""
        self.objects: set[int] = set()  # The ids of the models and the libraries' objects that it has omitted.
        self._modules = modules
        self._has_paths = has_paths
        self._temp_folder = repr(folder_paths.get_temp_directory())[1:-1]
        self._enclosing: set[int] = set()
        self._count = 0
        self._tensor_bytes = 0
        self.entries: frozenset[str] | None = None  # For a dictionary: the digest of each of its entries.
        self.tensor_entries: set[str] = set()  # Those among them that hold only tensors.
        if issubclass(type(value), dict) or is_memo(value, modules):
            self._enclosing.add(id(value))
            described = {self._digest(text): each for text, each in self._describe_entries(value).items()}
            self.entries = frozenset(described)
            self.tensor_entries = {digest for digest, each in described.items() if _has_only_tensors(each)}
            self.digest = self._digest("".join(sorted(self.entries)))
        else:
            self.digest = self._digest(self._name_code(value) + self._describe(value))

    def _name_code(self, value: Any) -> str:
        """Names a function or a class of a library. ComfyUI's functions choose kernels, which may differ."""
        function = value.__func__ if type(value) in (staticmethod, classmethod) else value
        if type(function) is types.FunctionType:  # A worker wraps some functions, such as NumPy's seed.
            function = provenance.remove_overrides(function)
        if not issubclass(type(function), (types.FunctionType, types.BuiltinFunctionType, type)):
            return ""
        layers = [each for each in provenance.unwrap(function) if provenance.find_origin(each) != provenance.DISTORCH]
        if any(provenance.find_origin(layer) in provenance.COMFYUI_ORIGINS for layer in layers):
            return ""
        return " ".join(map(_name_layer, layers))

    def _digest(self, text: str) -> str:
        """Returns "" for a value without content, such as None or a cache of models."""
        text = DEVICE.sub(r"'\1'", text)
        text = text.replace(self._temp_folder, "temp") if self._has_paths else ABSOLUTE_PATH.sub("path", text)
        return text and hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:24]

    def _describe(self, value: Any) -> str:
        if value is None or value is labels.MISSING:
            return ""
        if type(value) in SCALARS:
            return repr(value)
        if id(value) in self._enclosing:
            return ""
        self._add_items(1)
        self._enclosing.add(id(value))
        try:
            return self._describe_composite(value)
        finally:
            self._enclosing.remove(id(value))

    def _add_items(self, count: int) -> None:
        self._count += count
        if self._count > MAX_ITEMS or len(self._enclosing) > MAX_DEPTH:
            raise Incomparable("is too large to compare")

    def _describe_composite(self, value: Any) -> str:
        kind = type(value)
        if issubclass(kind, dict) or is_memo(value, self._modules):
            return _enclose(sorted(self._describe_entries(value)))
        if issubclass(kind, (set, frozenset)):
            return _enclose(sorted(map(self._describe, list(value))))
        if issubclass(kind, SEQUENCES):
            return self._describe_sequence(value)
        if issubclass(kind, (torch.Tensor, np.ndarray)) or is_image(value):
            return self._describe_array(value)
        if issubclass(kind, os.PathLike):
            return repr(str(value))
        if issubclass(kind, (enum.Enum, np.generic, bytearray, complex, range, itertools.count, *SCALARS)):
            return repr(value)
        if (state := _read_generator(value)) is not None:
            return self._describe(state)
        if kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__"):
            raise Incomparable("holds an iterator")
        if issubclass(kind, (types.ModuleType, torch.dtype, torch.device, types.BuiltinFunctionType)):
            return ""
        if issubclass(kind, type):
            return value.__name__ if self._modules.is_pack_class(value) else ""
        if (members := self._list_members(value)) is not None:
            return self._describe_sequence(members)
        self.objects.add(id(value))
        return ""

    def _describe_entries(self, mapping: Any) -> dict[str, Any]:
        """Returns the values that have content, by the text of their entries. mapping is a dictionary or a memo."""
        is_dict = issubclass(type(mapping), dict)
        items = list(dict.items(mapping)) if is_dict else memos.list_entries(getattr(mapping, "__func__", mapping))
        self._add_items(len(items))
        if len(items) >= MIN_WEIGHTS and all(
            type(key) is str and issubclass(type(value), torch.Tensor) and "." in key for key, value in items
        ):
            self.objects.add(id(mapping))
            return {}
        return {f"{self._describe(key)}:{text}": value for key, value in items if (text := self._describe(value))}

    def _describe_sequence(self, sequence: Any) -> str:
        items = list(sequence)
        kinds = set(map(type, items))
        if kinds <= SCALARS:
            return repr(items) if kinds - {type(None)} else ""
        known = len(self.objects)
        texts = list(map(self._describe, items))
        is_record = type(sequence) is tuple and len(self.objects) > known
        if is_record and all(is_key(item) or not text for item, text in zip(items, texts)):  # As in (path, model).
            return ""
        return _enclose(texts)

    def _describe_array(self, value: Any) -> str:
        if issubclass(type(value), torch.Tensor):
            if type(value) is not torch.Tensor or not (model_state.is_readable(value) or value.is_complex()):
                self.objects.add(id(value))  # It is a weight.
                return ""
            self._add_bytes(value.numel() * value.element_size())
            return digest_tensor(value)
        array = np.asarray(value)
        if array.dtype.hasobject:
            return self._describe(array.tolist())
        self._add_bytes(array.nbytes)
        return f"{array.dtype}{array.shape}{hashlib.sha256(array.tobytes()).hexdigest()}"

    def _add_bytes(self, count: int) -> None:
        self._tensor_bytes += count
        if self._tensor_bytes > MAX_TENSOR_BYTES:
            raise Incomparable("is too large to compare")

    def _list_members(self, value: Any) -> list[Any] | None:
        """Returns None for a model, and for an object of ComfyUI or of a library that declares no fields."""
        kind = type(value)
        if kind in (staticmethod, classmethod):
            return [value.__func__]
        if kind is types.MethodType:
            return [value.__func__, value.__self__]
        if kind is functools.partial:
            return [value.func, list(value.args), value.keywords]
        if kind is types.FunctionType:
            is_of_pack = self._modules.is_pack_file(value.__code__.co_filename)
            return _list_function(value) if is_of_pack else [vars(value).get("__wrapped__")]
        if _is_librarys_collection(kind) and not self._modules.is_pack_class(kind):
            stores = {name: each for name, each in _read_attributes(value).items() if type(each) not in SCALARS}
            return [stores]  # Its own numbers are only bookkeeping, such as a size that also counts models.
        bases = (base for base in kind.__mro__ if base.__module__ not in CONTAINER_MODULES)
        is_open = all(map(self._modules.is_pack_class, bases)) or _declares_fields(kind)
        return [_read_attributes(value)] if is_open and kind.__module__ != "builtins" else None


def _name_layer(layer: Any) -> str:
    """Returns a function's or a class's name with its library. The standard library's modules vary by system."""
    name = layer.__code__.co_name if type(layer) is types.FunctionType else str(getattr(layer, "__name__", ""))
    package = str(getattr(layer, "__module__", "")).partition(".")[0]
    return name if package in sys.stdlib_module_names else f"{package}.{name}"


def _is_librarys_collection(cls: type) -> bool:
    """Returns whether a class outside the standard library derives from a collection's ABC, as cachetools' do."""
    return Collection in cls.__mro__ and cls.__module__.partition(".")[0] not in sys.stdlib_module_names


def _declares_fields(cls: type) -> bool:
    """Returns whether a class is a dataclass or one of Pydantic's models. Those hold data, also in a library."""
    has_fields = any(labels.read(cls, name) is not labels.MISSING for name in FIELD_TABLES)
    return has_fields and not issubclass(cls, torch.nn.Module)


def _has_only_tensors(value: Any) -> bool:
    return all(type(part) in (torch.Tensor, np.ndarray) for part in (value if type(value) is tuple else [value]))


def _enclose(texts: Iterable[str]) -> str:
    listed = list(texts)
    return f"[{','.join(listed)}]" if any(listed) else ""


def _read_generator(value: Any) -> Any:
    """Returns the state of a random generator, and None for another value."""
    kind = type(value)
    if issubclass(kind, random.Random) and not issubclass(kind, random.SystemRandom):
        return value.getstate()
    if kind is np.random.Generator:
        return value.bit_generator.state
    return value.get_state() if kind in (np.random.RandomState, torch.Generator) else None


def _list_function(function: types.FunctionType) -> list[Any]:
    members: list[Any] = [function.__code__.co_name, list(function.__defaults__ or ()), function.__kwdefaults__]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            members.append(cell.cell_contents)
    return [*members, vars(function)]


def _read_attributes(value: Any) -> dict[str, Any]:
    members = dict(labels.read_members(value))
    for cls in type(value).__mro__:
        for name, slot in vars(cls).items():
            if type(slot) is types.MemberDescriptorType and not name.startswith("__"):
                with contextlib.suppress(AttributeError):  # The slot is empty.
                    members[name] = slot.__get__(value)
    return members
