# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes any value for a lineage. It reads only stored attributes, so it runs no code of another pack."""

from __future__ import annotations

import collections
import contextlib
import enum
import functools
import os
import random
import types
import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from comfy_execution.graph import DynamicPrompt

from ...comfy_internals.host import provenance
from ..calls import model_state, pack_code
from ..calls.digests import digest_tensor
from ..calls.model_state import COMPILE_WRAPPER, IGNORED_OPTIONS, MEMORY_MARK
from .lineage import Digest, Key, Lineage, Sample, find_difference

MAX_ITEMS = 500_000
MAX_SCHEDULE_VALUES = 1024  # A vector of this length may be a schedule, which a GPU rounds differently from a CPU.
SAMPLE_VALUES = 16
MAX_KEPT_BYTES = 4 << 20  # ComfyUI's cache must be able to free a larger tensor. Only its sample then counts.
OPEN_ORIGINS = (provenance.PACK, provenance.COMFYUI, provenance.COMFYUI_NODES)  # Their objects' attributes count.
DEVICE_TYPES = (torch.dtype, torch.device)  # ComfyUI chooses these for each GPU.
# A tokeniser has thousands of objects, and a VAE computes its size when it is first loaded.
# The cluster's model has a note instead of the wrapper for torch.compile, whose settings are in the model's options.
IGNORED_PATHS = (model_state.TOKENISER, (model_state.HOLDER, "size"), COMPILE_WRAPPER, IGNORED_OPTIONS)
SEQUENCES = (list, tuple, collections.deque)


def sample(tensor: torch.Tensor) -> list[float]:
    """Returns some values from all over a tensor. It copies only those."""
    if not model_state.is_readable(tensor) or not tensor.numel():
        return []
    positions = np.linspace(0, tensor.numel() - 1, min(SAMPLE_VALUES, tensor.numel()), dtype=np.int64)
    indexes = tuple(map(torch.from_numpy, np.unravel_index(positions, tuple(tensor.shape) or (1,))))
    return torch.atleast_1d(tensor.detach())[indexes].cpu().double().tolist()


def has_weights(module: torch.nn.Module) -> bool:
    return next(torch.nn.Module.parameters(module), None) is not None


class ReceivedModels:
    """The attributes that a node's models had before it ran. ComfyUI's loaders and the cluster's set other ones."""

    def __init__(self) -> None:
        self._states: dict[tuple[int, bool], dict[model_state.Path, Any]] = {}  # See _name.
        self._values: list[Any] = []  # It keeps the ids in those valid.

    def add(self, model: Any) -> None:
        """Of several clones, the last one counts."""
        state = model_state.read_state(model)
        self._values.append([list(value) if type(value) is list else value for value in state.values()])
        self._states[self._name(model)] = {path: model_state.identify(value) for path, value in state.items()}

    def list_changes(self, model: Any) -> dict[model_state.Path, Any] | None:
        """Returns the attributes that the node may have set, or None for a model that it has not received."""
        if (before := self._states.get(self._name(model))) is None:
            return None
        state = model_state.read_state(model)
        changes: dict[model_state.Path, Any] = dict.fromkeys(before.keys() - state.keys(), "removed")
        for path, value in state.items():
            if path not in before or before[path] != model_state.identify(value) or _has_container(value):
                changes[path] = [value]
        return changes

    @staticmethod
    def _name(model: Any) -> tuple[int, bool]:
        return id(model_state.find_patcher(model).model), model_state.is_patcher(model)


def _has_container(value: Any) -> bool:
    """Returns whether a node could change a value without changing model_state.identify."""
    if type(value) in (list, tuple):
        return any(map(_has_container, value))
    return isinstance(value, (*SEQUENCES, dict, set))


class Describer:
    """Adds values to a lineage. Its methods may raise any error, because a value may be any object."""

    def __init__(
        self,
        lineage: Lineage,
        inherited: Mapping[int, str] | None = None,
        ignored: Container[int] = (),
        received: ReceivedModels | None = None,
        name_file: Callable[[str], str] = str,
    ) -> None:
        """inherited names the input that has brought an object, by the object's id. The ids in ignored never count.

        Lists, dictionaries and patchers are described even if they are inherited, because nodes add to them in place.
        name_file returns the text by which the path of a model's file counts.
        """
        self.models: list[torch.nn.Module] = []  # Those that are not inherited, and whose file is unknown.
        self.paths: dict[torch.nn.Module, list[str]] = {}  # The files of the other models that are not inherited.
        self.has_pack_code = False  # It has met a function or an object of a pack.
        self._lineage = lineage
        self._items = lineage.items
        self._inherited = inherited or {}
        self._ignored = ignored
        self._received = received
        self._name_file = name_file
        self._enclosing: set[int] = set()
        self._seen: dict[int, Any] = {}  # It keeps the objects alive, so that no id repeats.
        self._is_exact = False

    def add_data(self, value: Any) -> None:
        """Adds a value with the whole content of its tensors."""
        was_exact = self._is_exact
        self._is_exact = True
        self.add(value)
        self._is_exact = was_exact

    def add_outputs(self, listed: Iterable[Any]) -> None:
        """Also adds the attributes of an inherited value, because its node may have set them."""
        for value in listed:
            self.add(value)
            if (
                id(value) in self._inherited
                and id(value) not in self._seen
                and not isinstance(value, model_state.LEAF_TYPES)
            ):
                self.add(self._list_members(value))

    def add(self, value: Any) -> None:
        kind = type(value)
        if len(self._items) > MAX_ITEMS:
            raise model_state.TooManyObjects
        if kind is float and not self._is_exact:
            self._items.append("float")
            self._lineage.numbers.append(value)
        elif kind in model_state.SCALARS:
            self._items.append(value)
        elif kind in DEVICE_TYPES:
            pass
        elif id(value) in self._enclosing or id(value) in self._ignored:
            self._items.append("known")
        elif issubclass(kind, (*SEQUENCES, dict, set, frozenset)):
            self._enclosing.add(id(value))
            self._add_container(value)
            self._enclosing.remove(id(value))
        else:
            self._add_object(value)

    def _add_all(self, tag: str, values: Iterable[Any]) -> None:
        self._items.append((tag,))
        for value in values:
            self.add(value)
        self._items.append(())

    def _add_container(self, value: Any) -> None:
        """The order of a set, and of a dictionary that was filled from one, differs between processes."""
        if isinstance(value, dict):
            self._add_all("dict", sorted(dict.items(value), key=lambda pair: _make_sort_key(pair[0])))
        else:
            self._add_all("list", value if isinstance(value, SEQUENCES) else sorted(value, key=_make_sort_key))

    def _add_object(self, value: Any) -> None:
        kind = type(value)
        is_model = not issubclass(kind, model_state.LEAF_TYPES) and model_state.find_patcher(value) is not None
        if issubclass(kind, torch.Tensor):  # Two inputs may share a tensor in the child, and have copies in ComfyUI.
            self._add_tensor(value)
        elif id(value) in self._seen or id(value) in self._inherited and not is_model:
            self._items.append((kind.__name__, self._inherited.get(id(value))))
        elif kind is np.ndarray and value.dtype.kind in "biuf":
            self._add_array(value)
        elif issubclass(kind, (np.ndarray, np.generic)):
            self.add(value.tolist())
        elif issubclass(kind, (enum.Enum, slice, range, complex, bytearray, os.PathLike, *model_state.SCALARS)):
            self._items.append(str(value))
        elif is_model:
            self._seen[id(value)] = value
            self._add_model(value)
        else:
            self._seen[id(value)] = value
            self.has_pack_code |= pack_code.is_of_pack(value if kind is types.FunctionType else kind)
            self._add_all(kind.__name__, self._list_members(value))

    def _add_array(self, array: Any) -> None:
        tensor = torch.from_numpy(np.require(array, requirements=["C", "W"]))
        self._lineage.kept.extend([tensor] if self._is_exact else [])
        self._add_tensor(tensor)

    def _add_tensor(self, tensor: torch.Tensor) -> None:
        self._items.append(tuple(tensor.shape))
        if type(tensor) is not torch.Tensor or not model_state.is_readable(tensor) and not tensor.is_complex():
            return  # It is a weight of a model, whose loader describes it.
        if tensor.dim() <= 1 and tensor.numel() <= MAX_SCHEDULE_VALUES and tensor.is_floating_point():
            numbers = tensor.detach().cpu().double().flatten().tolist()
            if self._is_exact:
                self._lineage.numbers += numbers
            else:
                self._lineage.samples.append(Sample(numbers, id(tensor) in self._inherited))
        elif self._is_exact:
            self._lineage.tensors.append(weakref.ref(tensor))
            if tensor.numel() * tensor.element_size() <= MAX_KEPT_BYTES:
                self._lineage.kept.append(tensor)
            else:
                self._items.append(sample(tensor))
        else:
            self._lineage.samples.append(Sample(sample(tensor), id(tensor) in self._inherited))

    def _add_model(self, model: Any) -> None:
        patcher = model_state.find_patcher(model)
        changes = self._received.list_changes(model) if self._received else None
        state = model_state.read_state(model) if changes is None else changes
        name = type(patcher.model).__name__ if changes is None else self._inherited.get(id(model))
        # The lineage of an inherited model has its files, whose paths differ on another PC.
        files = None if id(patcher.model) in self._inherited else _list_loaded_files(patcher)
        paths = list(map(str, files)) if isinstance(files, list) else [files] if files else []
        self._add_all("model", [name, list(map(self._name_file, paths)), self._inherited.get(id(patcher.model))])
        if paths:
            self.paths[patcher.model] = paths
        elif id(patcher.model) not in self._inherited:
            self.models.append(patcher.model)
        self._seen[id(patcher.model)] = patcher.model
        self.add({path: value for path, value in state.items() if path not in IGNORED_PATHS})
        self._add_patches(patcher)

    def _add_patches(self, patcher: Any) -> None:
        new = {
            key: [each for each in listed if id(each) not in self._inherited] for key, listed in patcher.patches.items()
        }
        sources = collections.Counter(
            self._inherited.get(id(each)) for listed in patcher.patches.values() for each in listed
        )
        self.add_data([sources, {key: listed for key, listed in new.items() if listed}])

    def _list_members(self, value: Any) -> list[Any]:
        kind = type(value)
        if kind is types.FunctionType:
            return _list_function(value)
        if kind is types.MethodType:
            return [value.__func__, value.__self__]
        if kind is functools.partial:
            return [value.func, value.args, value.keywords]
        if issubclass(kind, (type, types.ModuleType, types.BuiltinFunctionType)):
            return [value.__name__]
        if isinstance(value, torch.Generator):
            return [bytes(value.get_state().tolist())]
        if kind is random.Random:
            return [value.getstate()]
        if issubclass(kind, torch.nn.Module):
            return self._list_module(value)
        is_open = (
            kind is types.SimpleNamespace or provenance.find_origin(value) in OPEN_ORIGINS or pack_code.is_of_pack(kind)
        )
        return [_read_attributes(value)] if is_open and kind is not DynamicPrompt else []

    def _list_module(self, module: torch.nn.Module) -> list[Any]:
        if has_weights(module):
            self.models.append(module)
            return []
        members = {name: value for name, value in vars(module).items() if name[:1] != "_" and MEMORY_MARK not in name}
        return [members, module._buffers, module._modules]


class StateDescriber(Describer):
    """Describes the state that using an object may change. Such a description is valid in one process."""

    def _add_tensor(self, tensor: torch.Tensor) -> None:
        self._items.append(id(tensor))

    def _add_array(self, array: Any) -> None:
        self._items.append(id(array))

    def _add_patches(self, patcher: Any) -> None:
        self._items.append(sum(map(len, patcher.patches.values())))

    def _list_module(self, module: torch.nn.Module) -> list[Any]:
        """Loading a model replaces the buffers of its modules."""
        return []


def describe_state(value: Any) -> str:
    """Returns a text that changes when a node leaves state in an object, as a cache of steps does."""
    lineage = Lineage("")
    StateDescriber(lineage).add_data(value)
    return ascii(lineage.items)


def describe_data(value: Any, digest: Digest = digest_tensor) -> str:
    """Returns a text that changes with each value of each tensor."""
    return repr(_make_data_key(value, digest))


def is_same_data(own: Any, of_child: Any) -> bool:
    """Compares two values as the inputs of a node."""
    return not find_difference(_make_data_key(own), _make_data_key(of_child))


def _make_data_key(value: Any, digest: Digest = digest_tensor) -> Key:
    lineage = Lineage("data")
    Describer(lineage).add_data(value)
    return lineage.make_key(digest)


def _make_sort_key(value: Any) -> str:
    if type(value) is tuple:
        return " ".join(map(_make_sort_key, value))
    return repr(value) if type(value) in model_state.SCALARS else ""


def _read_attributes(value: Any) -> dict[str, Any]:
    members = dict(getattr(value, "__dict__", {})) if type(value).__dictoffset__ else {}
    for cls in type(value).__mro__:
        for name, slot in vars(cls).items():
            if isinstance(slot, types.MemberDescriptorType):
                with contextlib.suppress(AttributeError):  # The slot is empty.
                    members[name] = slot.__get__(value)
    members.pop("loaded_keys", None)  # Each layer of a LoRA has the names of all layers.
    return {name: member for name, member in members.items() if name not in model_state.SAMPLING_ATTRIBUTES}


def _list_function(function: types.FunctionType) -> list[Any]:
    code = function.__code__
    members: list[Any] = [os.path.basename(code.co_filename), code.co_name, code.co_firstlineno]
    if provenance.find_origin(function) not in OPEN_ORIGINS:
        return [*members, vars(function).get("__wrapped__")]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            members.append(cell.cell_contents)
    return [*members, function.__defaults__, function.__kwdefaults__, vars(function)]


def _list_loaded_files(patcher: Any) -> Any:
    """Returns the paths from which ComfyUI's own functions have loaded a model, or None."""
    call = vars(patcher).get("cached_patcher_init")
    return call[1][0] if call and call[1] and isinstance(call[1][0], (str, list)) else None
