# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies a local module tree, and gives the copy weights on the cluster. The original stays as it is."""

from __future__ import annotations

import contextlib
import copy
import functools
import threading
import types
import weakref
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import torch

from ... import wire
from ...errors import NeedsLocalModel
from ..recording import api, blobs, loading
from ..recording import state as recording_state
from ..recording.overrides import override
from . import state as weights_state

FP8_DTYPES = (torch.float8_e4m3fn, torch.float8_e5m2)
FP8_LAYOUTS = ("TensorCoreFP8Layout", "TensorCoreFP8E4M3Layout", "TensorCoreFP8E5M2Layout")  # with one scale
# The state of ComfyUI's memory manager, which belongs to the original.
MEMORY_ATTRIBUTES = (
    *("_v", "_v_signature", "_v_weight", "_v_bias", "_v_block", "_pin", "_pins", "_pin_state", "_prefetch"),
    *("dynamic_vbars", "dynamic_pins", "dynamic_patchers", "weight_function", "bias_function"),
    *("weight_lowvram_function", "bias_lowvram_function"),
)

ChooseDtype = Callable[[torch.nn.Module, torch.Tensor], torch.dtype]  # of a stored tensor on the cluster


class Copies:
    """The copies of one model's modules. It holds both sides weakly, because ComfyUI reports a cycle as a leak."""

    def __init__(self, label: str):
        """label names the model in errors."""
        self.label = label
        self._pairs: dict[int, tuple[weakref.ref[Any], weakref.ref[Any]]] = {}  # by the original's id
        self._displaced: list[tuple[torch.nn.Module, dict[str, Any]]] = []  # originals with their own attributes
        self._stored: dict[str, torch.Tensor] = {}  # views of the uploaded tensors

    def copy(self, module: torch.nn.Module) -> Any:
        """Returns the copy of a module and its children. The tensors of both share their memory."""
        if id(module) in self._pairs:
            return self._pairs[id(module)][1]()
        if isinstance(module, torch.jit.ScriptModule):
            raise self._refuse(f"the TorchScript module {module.original_name}")
        made: Any = object.__new__(type(module))
        self._pairs[id(module)] = weakref.ref(module), weakref.ref(made)
        for name, value in vars(module).items():
            if isinstance(value, types.MethodType) and value.__self__ is module:
                value = types.MethodType(value.__func__, made)
            elif type(value) in (dict, list, set, type(module._forward_hooks)):
                value = copy.copy(value)
            if name not in MEMORY_ATTRIBUTES or name.endswith("_function") and not hasattr(type(module), name):
                vars(made)[name] = value
        made._modules.update({name: self.copy(child) for name, child in module._modules.items() if child is not None})
        for name, t in module._parameters.items():
            if type(t) is torch.nn.Parameter:  # Module.to changes a Parameter in place
                made._parameters[name] = torch.nn.Parameter(t.detach(), requires_grad=False)
        return made

    def upload(self, original: torch.nn.Module, choose_dtype: ChooseDtype, send: blobs.Sender) -> str:
        """Uploads the weights of a module that was copied, and gives them to the copy. Returns a file's digest."""
        slots = []
        names: dict[Hashable, str] = {}  # by the memory of a weight, so that tied weights are uploaded once
        for path, module in self.copy(original).named_modules():
            for tensors in (module._parameters, module._buffers):
                for key, t in tensors.items():
                    if t is None:
                        continue
                    name = f"{path}.{key}".lstrip(".")
                    data, scale = self._unpack(name, module, t)
                    if scale is not None or _is_weight(module, key, data):
                        name = names.setdefault((data.data_ptr(), data.dtype, data.shape, data.stride()), name)
                        self._stored[name] = data
                    slots.append((module, tensors, key, name, data, scale))
        if not self._stored:
            raise self._refuse("no weights")
        files = weights_state.originals.uploaded[original] = blobs.make_files(self._stored, send)
        dtypes: dict[str, torch.dtype] = {}  # a graph reads a tied weight in one dtype
        for module, tensors, key, name, data, scale in slots:
            dtype = dtypes.setdefault(name, choose_dtype(module, data))
            if name not in files:
                new = data.to("cpu", dtype, copy=True)
            elif scale is not None:  # each use dequantises it, so it stays in fp8
                new, module.layout_type = files[name].declare(name).to(dtype) * float(scale.to(dtype)), None
            else:
                new = files[name].declare(name, dtype)
            tensors[key] = torch.nn.Parameter(new, requires_grad=False) if tensors is module._parameters else new
        return files[min(files)].digest

    def _unpack(self, name: str, module: torch.nn.Module, t: Any) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Returns the stored values of a tensor, and the scale of a scaled fp8 weight."""
        layout = getattr(t, "_layout_cls", "")
        if layout in FP8_LAYOUTS and t._params.scale.numel() == 1 and t._qdata.shape == t.shape:
            return t._qdata.detach(), t._params.scale
        if type(t) not in (torch.Tensor, torch.nn.Parameter):
            raise self._refuse(f"the weight {name} of the tensor class {type(t).__name__} {layout}".rstrip())
        if t.is_meta and hasattr(module, "comfy_cast_weights"):  # the file lacks it, and ComfyUI would load zeros
            return torch.zeros(t.shape, dtype=t.dtype), None
        is_sendable = t.dtype in wire.FILE_NAMES or name.rpartition(".")[2] in module._buffers
        if t.is_meta or t.layout is not torch.strided or not is_sendable:
            raise self._refuse(f"the weight {name} ({t.dtype}, {t.layout}, on {t.device})")
        return t.detach(), None

    def _refuse(self, found: str) -> NeedsLocalModel:
        return NeedsLocalModel(
            f"Run on the cluster (distorch): the {self.label} has {found}, so the cluster cannot compute it; "
            "load its file with a distorch loader, or bypass this node"
        )

    @contextlib.contextmanager
    def redirecting(self) -> Iterator[None]:
        """Gives each original the attributes of its copy.

        A pack may reach an original through a closure or a global variable. It would lack the copy's LoRAs there.
        """
        _install()
        recording_state.overrides.restore_management()
        with weights_state.originals.redirected_to(self):
            yield

    def _redirect(self) -> None:
        for original, made in ((a(), b()) for a, b in self._pairs.values()):
            if original is not None and made is not None:
                self._displaced.append((original, vars(original)))
                object.__setattr__(original, "__dict__", vars(made))

    def _restore(self) -> None:
        while self._displaced:
            original, attributes = self._displaced.pop()
            object.__setattr__(original, "__dict__", attributes)


def _is_weight(module: torch.nn.Module, key: str, t: torch.Tensor) -> bool:
    """Returns whether a tensor is uploaded. Python may read or write the others, as with distorch's loaders."""
    if key in module._parameters:
        return bool(t.numel() > blobs.MAX_SMALL_ELEMENTS)
    is_stored = key not in module._non_persistent_buffers_set
    is_plain = t.dtype in api.WEIGHT_DTYPES or t.itemsize == 1 and t.dtype in wire.FILE_NAMES and t.dtype != torch.bool
    return bool(is_stored and is_plain and t.numel() > loading.MAX_FETCHED_BUFFER_ELEMENTS)


@functools.cache
def _install() -> None:
    for name in ("load_models_gpu", "free_memory"):
        override(
            "comfy.model_management", name, weights_state.originals.is_redirected, weights_state.originals.call_restored
        )


class Originals:
    """The uploads and the redirections of all original modules."""

    def __init__(self) -> None:
        # The latest uploaded weights of each. A node that runs again for another LoRA does not hash them again.
        self.uploaded: weakref.WeakKeyDictionary[torch.nn.Module, object] = weakref.WeakKeyDictionary()
        self._lock = threading.RLock()  # guards _redirecting
        self._redirecting: list[Copies] = []  # once for each open context, the innermost last

    def is_redirected(self) -> bool:
        return bool(self._redirecting)

    @contextlib.contextmanager
    def redirected_to(self, copies: Copies) -> Iterator[None]:
        """Redirects a model's originals until the last of its open contexts ends."""
        with self._lock:
            if copies not in self._redirecting:
                copies._redirect()
            self._redirecting.append(copies)
        try:
            yield
        finally:
            with self._lock:
                del self._redirecting[-1 - self._redirecting[::-1].index(copies)]
                if copies not in self._redirecting:
                    copies._restore()

    def call_restored(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Lets ComfyUI's memory manager load and unload the originals themselves."""
        with self._lock:
            contexts = self._redirecting.copy()
            self._redirecting.clear()
            for copies in reversed(dict.fromkeys(contexts)):
                copies._restore()
            try:
                return function(*args, **kwargs)
            finally:
                for copies in dict.fromkeys(contexts):
                    copies._redirect()
                self._redirecting.extend(contexts)
