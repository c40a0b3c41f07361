# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Calls: ATen operations with the layouts of their tensors, and the results that follow from them."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from .refusal import Refused

META = torch.device("meta")
CPU = torch.device("cpu")
NAMED_TYPES = (torch.dtype, torch.memory_format, torch.layout)
NAMED: dict[str, Any] = {str(v)[len("torch.") :]: v for v in vars(torch).values() if isinstance(v, NAMED_TYPES)}


class Layout(NamedTuple):
    """How a tensor lies in its memory. Strides and offset count elements."""

    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @property
    def extent(self) -> int:
        """The number of elements from the tensor's first to its last."""
        return 0 if 0 in self.shape else 1 + sum((n - 1) * s for n, s in zip(self.shape, self.strides))

    @property
    def bytes(self) -> int:
        return self.extent * NAMED[self.dtype].itemsize

    def view(self, storage: torch.UntypedStorage) -> torch.Tensor:
        """Returns the tensor with this layout in a storage."""
        empty = torch.empty(0, dtype=NAMED[self.dtype], device=storage.device)
        return empty.set_(storage, self.offset, self.shape, self.strides)


class TensorType:
    """A layout on a device. Instances come from tensor_type and are compared by identity, which is fast."""

    __slots__ = ("layout", "device", "arguments")

    def __init__(self, layout: Layout, device: torch.device):
        self.layout, self.device = layout, device
        # The arguments of Tensor._make_wrapper_subclass after the class.
        self.arguments = (layout.shape, layout.strides, layout.offset, None, NAMED[layout.dtype], torch.strided, device)


@functools.lru_cache(1 << 15)
def tensor_type(layout: Layout, device: torch.device) -> TensorType:
    if device.index is None and device.type not in ("cpu", "meta"):  # real tensors always have an index
        current = getattr(getattr(torch, device.type, None), "current_device", int)
        device = torch.device(device.type, current())
    return TensorType(layout, device)


def layout_of(t: torch.Tensor) -> Layout:
    return Layout(str(t.dtype)[len("torch.") :], tuple(t.shape), t.stride(), t.storage_offset())  # type: ignore[arg-type]  # never symbolic


def contiguous_layout(shape: Sequence[int], dtype: torch.dtype) -> Layout:
    strides = [math.prod(max(n, 1) for n in shape[i + 1 :]) for i in range(len(shape))]
    return Layout(str(dtype)[len("torch.") :], tuple(shape), tuple(strides), 0)


def copy_bytes(storage: torch.UntypedStorage, layout: Layout) -> torch.Tensor:
    """Returns a copy on the CPU of the bytes that a layout spans in a storage."""
    span = Layout("uint8", (layout.bytes,), (1,), layout.offset * NAMED[layout.dtype].itemsize)
    return span.view(storage).to(CPU, copy=True)


@contextlib.contextmanager
def unrecorded() -> Iterator[None]:
    """Hides the operations inside it from this thread's recorders and from torch.device contexts."""
    modes = [torch._C._pop_torch_dispatch_stack(None) for _ in range(torch._C._len_torch_dispatch_stack())]
    try:
        with torch._C.DisableTorchFunction():
            yield
    finally:
        for mode in reversed(modes):
            torch._C._push_on_torch_dispatch_stack(mode)


@functools.cache
def allowed_operations() -> frozenset[str]:
    """Returns the operations that workers compute. The file is a copy of the worker's list."""
    with open(os.path.join(os.path.dirname(__file__), "operations.txt"), encoding="utf-8") as f:
        return frozenset(line.strip() for line in f if line.strip() and not line.startswith("#"))


def find_operation(name: str) -> Any:
    """Returns the ATen operation with a name such as "add.Tensor", or None."""
    packet, overload = name.split(".")
    return getattr(getattr(torch.ops.aten, packet, None), overload, None)


def tensors_in(value: Any) -> list[torch.Tensor]:
    """Returns the tensors in nested lists and tuples, in order."""
    if isinstance(value, torch.Tensor):
        return [value]
    return [t for v in value for t in tensors_in(v)] if isinstance(value, (list, tuple)) else []


def written_tensors(op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[torch.Tensor]:
    """Returns the arguments that an operation writes into, according to its schema."""
    parameters = op._schema.arguments
    named = {**{p.name: a for p, a in zip(parameters, args)}, **kwargs}
    return tensors_in([named.get(p.name) for p in parameters if p.alias_info and p.alias_info.is_write])


def encode(value: Any, type_of: Callable[[torch.Tensor], TensorType]) -> Any:
    """Returns the JSON form of an argument."""
    if isinstance(value, torch.Tensor):
        return {"tensor": type_of(value).layout}
    if isinstance(value, (list, tuple)):
        return [encode(v, type_of) for v in value]
    if isinstance(value, NAMED_TYPES):
        return {"name": str(value)[len("torch.") :]}
    if isinstance(value, torch.device):
        return {"device": 0}  # the worker's device
    if isinstance(value, float) and not math.isfinite(value):
        return {"float": str(value)}
    if isinstance(value, complex):
        return {"complex": [value.real, value.imag]}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    raise Refused(f"an argument of type {type(value).__name__}")


def decode(call: dict[str, Any], tensor: Callable[[Any], torch.Tensor], device: torch.device) -> tuple[list, dict]:
    """Returns the args and kwargs of a call's JSON form. tensor is called with each layout, in order."""
    decoders: dict[str, Callable] = {
        "tensor": tensor,
        "name": NAMED.get,
        "float": float,
        "complex": lambda parts: complex(*parts),
        "device": lambda _: device,
    }

    def convert(value: Any) -> Any:
        if isinstance(value, list):
            return [convert(v) for v in value]
        if not isinstance(value, dict):
            return value
        ((kind, content),) = value.items()
        return decoders[kind](content)

    return convert(call["args"]), {k: convert(v) for k, v in call["kwargs"].items()}


class Call:
    """An operation on tensors of given types. The constructor derives the results on meta tensors.

    It raises PyTorch's error if the arguments are wrong, or if the results depend on values.
    """

    __slots__ = ("name", "text", "results", "writes", "returned", "returns_self", "is_copy")

    def __init__(
        self,
        op: Any,
        args: Sequence[Any],
        kwargs: dict[str, Any],
        type_of: Callable[[torch.Tensor], TensorType],
        device: torch.device,
    ):
        """device is where the results that own their memory claim to be."""
        self.name: str = op.__name__
        encoded = {k: encode(v, type_of) for k, v in kwargs.items()}
        call = {"op": self.name, "args": encode(args, type_of), "kwargs": encoded}
        with unrecorded():
            given, written, out = _run_on_meta(op, call)
        owners = {t.untyped_storage()._cdata: i for i, t in enumerate(given)}
        aliases = [(t, owners.get(t.untyped_storage()._cdata)) for t in tensors_in(out)]
        results = [(_dense_layout(t) if i is None else layout_of(t), i) for t, i in aliases]
        types = [type_of(t) for t in tensors_in([args, list(kwargs.values())])]
        self.writes = [owners[t.untyped_storage()._cdata] for t in written]
        if any(layout_of(given[i]) != types[i].layout for i in self.writes):
            raise Refused(f"aten.{self.name}, which resizes the tensor that it writes into,")
        if any(t.is_conj() or t.is_neg() for t in tensors_in(out)):
            raise Refused(f"aten.{self.name}, which returns a conjugated or negated view,")
        self.text = json.dumps({**call, "results": results, "writes": self.writes}, separators=(",", ":"))
        # Each result has its type, and the index of the tensor argument that it is a view of, or None.
        self.results = [(tensor_type(of, device if i is None else types[i].device), i) for of, i in results]
        # The Python type of the results, or the result itself if it has no tensors.
        self.returned = type(out) if results else out
        self.returns_self = bool(given) and out is given[0] and not self.writes
        self.is_copy = self.name == "clone.default" and results[0][0] == types[0].layout


def _dense_layout(t: torch.Tensor) -> Layout:
    """Returns the layout of a result that owns its memory. A composite operation may return part of a temporary."""
    of = layout_of(t)
    return of._replace(offset=0) if of.extent == t.numel() else contiguous_layout(t.shape, t.dtype)


def _describe_arguments(name: str, args: list[Any], tensors: list[torch.Tensor]) -> str:
    """Names an operation and the shapes of its tensors. For a convolution, it explains a wrong number of channels."""
    text = f"aten.{name} of {', '.join(str(list(t.shape)) for t in tensors)}"
    if name == "convolution.default" and args[0].dim() == args[1].dim() > 2:
        image, weight, *_, is_transposed, _, groups = args
        channels = weight.shape[0] if is_transposed else weight.shape[1] * groups
        if image.shape[1] != channels:
            text += f": the layer expects {channels} channels, but its input has {image.shape[1]}"
            text += "; remove the image's alpha channel" if (channels, image.shape[1]) == (3, 4) else ""
    return text


def _run_on_meta(op: Any, call: dict[str, Any]) -> tuple[list[torch.Tensor], list[torch.Tensor], Any]:
    """Returns a call's tensor arguments, those that it writes into, and its result."""
    given = []

    def make(of: Layout) -> torch.Tensor:
        given.append(torch.empty(of.offset + of.extent, dtype=NAMED[of.dtype], device=META).as_strided(*of[1:]))
        return given[-1]

    args, kwargs = decode(call, make, META)
    try:
        out = op(*args, **kwargs)
    except RuntimeError as e:  # the errors of meta kernels often name neither the operation nor a size
        e.args = (f"{e} ({_describe_arguments(call['op'], args, given)})",)
        raise
    # Real kernels choose these strides, so stating them saves the worker a copy.
    if call["op"] == "scaled_dot_product_attention.default" and out.shape == args[0].shape:
        out = torch.empty_like(args[0])
    elif call["op"].startswith(("conv2d", "conv_transpose2d", "group_norm", "pad.")):
        out = torch.empty_like(out, memory_format=torch._prims_common.suggest_memory_format(args[0]))
    return given, written_tensors(op, args, kwargs), out
