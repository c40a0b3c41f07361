# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the arguments of a call by their content, so that two processes can compare them."""

from __future__ import annotations

import enum
import functools
import hashlib
import os
import types
import uuid
import weakref
from collections.abc import Callable
from typing import Any

import comfy.model_patcher
import numpy as np
import torch
from comfy.patcher_extension import WrappersMP

from ...comfy_internals.host import merge_code, provenance, speed
from . import model_state, pack_code
from .digests import RecentDigests, digest_tensor
from .tracking import History

MAX_DEPTH = 48
GRAD_MODE_MODULE = "torch.utils._contextlib"  # It defines the wrappers of torch.no_grad and torch.inference_mode.
MEMORY_MARK = "comfy_"  # It is in the name of each attribute that ComfyUI's memory manager adds to a module.
COMPILE_WRAPPER = ("wrappers", WrappersMP.APPLY_MODEL, speed.COMPILE)
IGNORED_OPTIONS = ("model_options", "transformer_options", speed.IGNORED)
MODULE_MEMBERS = ("_buffers", "_modules", "_forward_hooks", "_forward_pre_hooks")  # The private ones that count.


class NoKey(Exception):
    """A call has no key. The text completes "because of"."""


def digest_description(described: Any) -> str:
    return hashlib.sha256(repr(described).encode()).hexdigest()


class Describer:
    """Turns values into nested lists of scalars, and collects their code. Its methods raise NoKey."""

    def __init__(self, find_history: Callable[[Any], History | None], digests: RecentDigests) -> None:
        self.functions: dict[Any, None] = {}
        self.classes: dict[type, str] = {}  # The text that stands for each class in a description.
        self.models: dict[torch.nn.Module, History] = {}
        self.has_compiled_module = False
        self._find_history = find_history
        self._digests = digests
        self._enclosing: dict[int, int] = {}  # The depth of each value that is being described, by its id.
        self._model_numbers: dict[int, tuple[Any, int]] = {}  # Each described model and its number, by its id.
        # It has the path of each module, by model.
        self._paths: dict[torch.nn.Module, dict[torch.nn.Module, str]] = {}
        self._patched: History | None = None  # It is set while weight patches are described.

    def describe(self, value: Any) -> Any:
        if type(value) in model_state.SCALARS:
            return value
        if isinstance(value, torch.Tensor):
            return self._describe_tensor(value)
        if id(value) in self._enclosing:
            return ["enclosing", self._enclosing[id(value)]]
        if len(self._enclosing) > MAX_DEPTH:
            raise NoKey("a deeply nested value")
        self._enclosing[id(value)] = len(self._enclosing)
        try:
            return self._describe_composite(value)
        finally:
            del self._enclosing[id(value)]

    def _describe_composite(self, value: Any) -> Any:
        kind = type(value)
        if kind in (list, tuple, torch.Size):
            return [kind.__name__, *map(self.describe, value)]
        if isinstance(value, dict) and provenance.find_origin(value) == provenance.TORCH:
            return ["dict", *([self.describe(key), self.describe(item)] for key, item in value.items())]
        if kind in (set, frozenset):
            return ["set", *sorted(repr(self.describe(item)) for item in value)]
        if kind in (torch.dtype, slice, range) or isinstance(value, (enum.Enum, np.generic)):
            return ["value", repr(value)]
        if kind in (uuid.UUID, torch.device):  # They differ between processes, and do not change a result.
            return [kind.__name__]
        if kind is np.ndarray and value.dtype.kind in "biuf":
            return ["array", self._describe_tensor(torch.tensor(value))]
        if kind is functools.partial:
            return ["partial", self.describe([value.func, value.args, value.keywords])]
        if kind is types.MethodType:
            return ["method", self.describe([value.__func__, value.__self__])]
        if kind is types.BuiltinFunctionType and isinstance(value.__self__, (types.ModuleType, type(None), type)):
            return ["built-in", value.__module__, value.__name__]
        if kind is types.FunctionType:
            return self._describe_function(value)
        if isinstance(value, type):
            return self._describe_class(value)
        if model_state.find_patcher(value) is not None:
            return self._describe_model(value)
        if isinstance(value, torch.nn.Module):
            return self._describe_module(value)
        return self._describe_object(value)

    def _describe_tensor(self, tensor: torch.Tensor) -> str:
        is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
        if not is_plain or tensor.is_meta or tensor.is_quantized:
            raise NoKey("a weight of another model")
        if self._patched is not None:
            known = self._patched.tensor_digests
            if id(tensor) not in known:
                forget = functools.partial(_forget, known, id(tensor))
                known[id(tensor)] = (weakref.ref(tensor, forget), digest_tensor(tensor))
            return known[id(tensor)][1]
        return self._digests.compute(tensor)

    def _describe_function(self, function: types.FunctionType) -> Any:
        if kernel := speed.override_name(function) or speed.kernel_name(function):
            return ["attention", kernel]
        code = function.__code__
        if provenance.find_origin(function) == provenance.TORCH:
            sets_grad_mode = function.__globals__.get("__name__") == GRAD_MODE_MODULE
            if function.__closure__ and not sets_grad_mode:  # The closure may hold a setting, such as autocast's dtype.
                raise NoKey(f"the function {code.co_name}")
            return [function.__module__, code.co_name, self.describe(vars(function).get("__wrapped__"))]
        if not pack_code.is_known_code(function):
            raise NoKey(provenance.describe_unknown(function))
        self.functions[function] = None
        cells = [cell.cell_contents for cell in function.__closure__ or ()]
        values = [function.__defaults__, function.__kwdefaults__, vars(function), cells]
        return [os.path.basename(code.co_filename), code.co_name, code.co_firstlineno, self.describe(values)]

    def _describe_class(self, cls: type) -> str:
        """Returns a digest of the names of a class and its bases, and of the methods of those defined in a function.

        Two such classes may have one name and differ only in the closures of their methods.
        """
        if cls in self.classes:  # A LoRA has a thousand objects of one class.
            return self.classes[cls]
        described = []
        for base in cls.__mro__:
            is_known = pack_code.is_known_code(base)
            if not is_known and (pack_code.is_of_pack(base) or provenance.find_origin(base) == provenance.LIBRARY):
                raise NoKey(provenance.describe_unknown(base))
            members = vars(base).values() if is_known and "<locals>" in base.__qualname__ else ()
            methods = [member for member in members if isinstance(member, types.FunctionType)]
            described.append([base.__qualname__, self.describe(methods)])
        self.classes[cls] = digest_description(described)
        return self.classes[cls]

    def _describe_object(self, value: Any) -> Any:
        """Describes an object of a known class by its attributes. Others, such as a generator, may hide state."""
        cls = type(value)
        is_known = cls is types.SimpleNamespace or pack_code.is_known_code(cls)
        if not is_known or not hasattr(value, "__dict__"):
            name = (
                provenance.describe_unknown(cls)
                if pack_code.is_of_pack(cls)
                else f"an object of the class {cls.__name__}"
            )
            raise NoKey(name)
        members = {name: item for name, item in vars(value).items() if name != "loaded_keys"}  # Of a LoRA's file.
        return [self.describe(cls), self.describe(members)]

    def _describe_module(self, module: torch.nn.Module) -> Any:
        if self._find_history(module) is not None:
            return ["module", self._use_model(module).origin]
        if (inner := speed.uncompiled(module)) is not module:
            return self._describe_compiled(inner)
        if next(module.parameters(), None) is not None:
            raise NoKey(f"the weights of {type(module).__name__}")
        attributes = vars(module).items()
        members = {name: item for name, item in attributes if name in MODULE_MEMBERS or not name.startswith("_")}
        members = {name: members[name] for name in sorted(members) if MEMORY_MARK not in name}
        members["_buffers"] = dict(sorted(module._buffers.items()))
        return [self.describe(type(module)), self.describe(members)]

    def _describe_compiled(self, module: torch.nn.Module) -> Any:
        """Describes the module that torch.compile has wrapped by its place in a model that is described already."""
        self.has_compiled_module = True
        for number, root in enumerate(self.models):
            if root not in self._paths:
                self._paths[root] = {member: path for path, member in root.named_modules()}
            if module in self._paths[root]:
                return ["compiled", number, self._paths[root][module]]
        raise NoKey(f"{speed.COMPILE} of another model's {type(module).__name__}")

    def _use_model(self, module: torch.nn.Module) -> History:
        history = self._find_history(module)
        if history is not None and history.changed_by:
            raise NoKey(f"the node {history.changed_by}, which may have changed a model")
        if history is None or not history.origin:
            raise NoKey(f"the loader of {type(module).__name__}")
        self.models[module] = history
        return history

    def _describe_model(self, model: Any) -> Any:
        """Describes a patcher, or an object that holds one, by its loader and by all that has changed since."""
        if id(model) in self._model_numbers:
            return ["model", self._model_numbers[id(model)][1]]
        self._model_numbers[id(model)] = (model, len(self._model_numbers))
        patcher = model_state.find_patcher(model)
        history = self._use_model(patcher.model)
        if any(patcher.hook_patches.values()) or patcher.forced_hooks is not None:
            raise NoKey("weight hooks")
        cls = comfy.model_patcher.ModelPatcher if patcher is model else type(model)
        self.classes.setdefault(cls, cls.__qualname__)
        changes = self._describe_changes(history, self._remove_compiling(model_state.read_state(model)))
        return [history.origin, changes, self._describe_patches(patcher, history)]

    def _remove_compiling(self, state: dict[model_state.Path, Any]) -> dict[model_state.Path, Any]:
        """Removes ComfyUI's wrapper for torch.compile, and the note that the cluster's model has instead.

        That wrapper must swap in only compiled parts of the model. Its settings stay in the model's options.
        """
        self.describe(state.pop(COMPILE_WRAPPER, None))
        if ignored := [name for name in state.pop(IGNORED_OPTIONS, ()) if name != speed.COMPILE]:
            state[IGNORED_OPTIONS] = ignored
        return state

    def _describe_changes(self, history: History, state: dict[model_state.Path, Any]) -> Any:
        """Describes the changes since the loader, because ComfyUI's loader and the cluster's set other values."""
        loaded = history.loaded_state
        is_loaded = {path: path in loaded and loaded[path] == model_state.identify(state[path]) for path in state}
        changed = [[path, value] for path, value in state.items() if not is_loaded[path]]
        roots = {path[0] for path in state}
        removed = [path for path in loaded if path not in state and (path[0] != model_state.HOLDER or path[0] in roots)]
        return self.describe([changed, removed])

    def _describe_patches(self, patcher: Any, history: History) -> Any:
        if not patcher.patches:
            return []
        if foreign := merge_code.find_foreign(patcher):
            raise NoKey(f"another pack's {next(iter(foreign))}")
        outer = self._patched
        self._patched = history
        try:
            return self.describe([[key, patcher.patches[key]] for key in sorted(patcher.patches)])
        finally:
            self._patched = outer


def _forget(digests: dict[int, Any], key: int, _: object) -> None:
    digests.pop(key, None)
