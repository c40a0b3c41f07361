# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Checks one call of a recorded graph: an ATen operation with the layouts of its tensors and its other arguments.

Calls come from clients and are untrusted. docs/reference/recorded-graphs.md has the format and lists the checks.
"""

from __future__ import annotations

import gc
import math
import re
import sys
import types
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import operations_source
import torch

VERSION = 2  # of block tables, as recording.Version in Go
ALLOWED = frozenset(line for line in operations_source.TEXT.splitlines() if line and not line.startswith("#"))

MAX_RANK = 16
MAX_ELEMENTS = 1 << 36  # of a tensor, and of the memory that it spans
MAX_ITEMS = 4096  # of a list argument, and of the results of a call
MAX_EINSUM_OPERANDS = 4

DTYPES = {
    name: getattr(torch, name)
    for name in """bool uint8 int8 int16 int32 int64 float16 bfloat16 float32 float64 complex64 complex128
    float8_e4m3fn float8_e5m2""".split()
}
MEMORY_FORMATS = ("contiguous_format", "preserve_format", "channels_last", "channels_last_3d")
# By the type that an operation's schema gives a parameter. PyTorch would also accept the number of any constant.
CONSTANTS = {
    "ScalarType": DTYPES,
    "MemoryFormat": {name: getattr(torch, name) for name in MEMORY_FORMATS},
    "Layout": {"strided": torch.strided},
}
TEXT = re.compile(r"[A-Za-z_,.> -]{0,128}")  # modes and einsum equations
DEVICE = object()  # stands for the session's device in decoded arguments
META = torch.device("meta")

# Operations by their name without the underscore of the in-place form.
INDEXED_BY_LIST = ("index", "index_put")
INDEXED_ALONG_DIM = ("gather", "index_add", "index_copy", "index_select", "scatter", "scatter_add", "scatter_reduce")
LEFT_FACTOR = {"linear": 0, "mm": 0, "bmm": 0, "matmul": 0, "addmm": 1, "baddbmm": 1}  # its number among the tensors


class RefusedError(Exception):
    """The graph is at fault. The worker and the session stay usable."""


class Layout(NamedTuple):
    """The position of a tensor's elements in its memory. Strides and the offset count elements."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    def __str__(self) -> str:
        return f"{str(self.dtype)[6:]}{list(self.shape)} with strides {list(self.strides)} at {self.offset}"

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    @property
    def extent(self) -> int:
        """Returns the number of elements from the tensor's first to its last."""
        return 0 if 0 in self.shape else 1 + sum((n - 1) * step for n, step in zip(self.shape, self.strides))

    @property
    def end(self) -> int:
        """Returns the size in bytes that the tensor's memory must have."""
        return (self.offset + self.extent) * self.dtype.itemsize if self.extent else 0

    def is_like(self, other: Layout) -> bool:
        """Reports whether two layouts have the same elements in the same places."""
        if (self.dtype, self.shape) != (other.dtype, other.shape):
            return False
        strides = all(n == 1 or a == b for n, a, b in zip(self.shape, self.strides, other.strides))
        return not self.elements or strides and self.offset == other.offset

    def may_overlap(self) -> bool:
        """Reports whether two elements could have the same place."""
        reach = 1
        for step, n in sorted((step, n) for n, step in zip(self.shape, self.strides) if n > 1):
            if step < reach:
                return self.elements > 0
            reach += (n - 1) * step
        return False


class Slot(NamedTuple):
    """Stands for a tensor in decoded arguments."""

    number: int
    layout: Layout


class Result(NamedTuple):
    layout: Layout
    alias: int | None  # the number of the tensor whose memory it shares


class IndexRange(NamedTuple):
    """The values that a tensor of indices may hold."""

    number: int
    first: int
    last: int


@dataclass(frozen=True)
class Call:
    """A call that has passed all checks."""

    name: str
    operation: Any
    args: list[Any]
    kwargs: dict[str, Any]
    named: dict[str, Any]  # args and kwargs, by the names of the schema
    operands: tuple[Layout, ...]
    results: tuple[Result, ...]  # none if it writes
    writes: tuple[int, ...]
    index_ranges: tuple[IndexRange, ...]
    flops: int
    copy_bytes: int  # of the largest broadcast operand that its kernel may make contiguous


def brief(value: Any) -> str:
    """Returns the beginning of an untrusted value or of an exception's message, on one line."""
    return (str(value).partition("\n")[0] if isinstance(value, Exception) else ascii(value))[:200]


def integer(value: Any, limit: int, what: str) -> int:
    """Returns a value if it is an integer from 0 to limit - 1."""
    if type(value) is not int or not 0 <= value < limit:
        raise RefusedError(f"{what} is {brief(value)}, and must be at least 0 and below {limit}")
    return value


def parse_layout(encoded: Any) -> Layout:
    dtype, shape, strides, offset = encoded
    if dtype not in DTYPES:
        raise RefusedError(f"the dtype {brief(dtype)} is not allowed")
    if type(shape) is not list or type(strides) is not list or not len(shape) == len(strides) <= MAX_RANK:
        raise RefusedError(f"a layout needs one stride for each of at most {MAX_RANK} dimensions")
    for n in (*shape, *strides, offset):
        integer(n, MAX_ELEMENTS, "a size, stride or offset")
    layout = Layout(DTYPES[dtype], tuple(shape), tuple(strides), offset)
    if max(math.prod(n or 1 for n in shape), offset + layout.extent) > MAX_ELEMENTS:
        raise RefusedError(f"the tensor {layout} has more than {MAX_ELEMENTS} elements")
    return layout


def layout_of(tensor: torch.Tensor) -> Layout:
    return Layout(tensor.dtype, tuple(tensor.shape), tensor.stride(), tensor.storage_offset())  # type: ignore[arg-type]  # never symbolic


def decode(value: Any, kind: str, operands: list[Layout], is_item: bool = False) -> Any:
    """Decodes an argument for a parameter of the given type, and appends the layouts of its tensors to operands."""
    if value is None:
        return None
    if kind in CONSTANTS:
        if type(value) is dict and value.keys() == {"name"} and value["name"] in CONSTANTS[kind]:
            return CONSTANTS[kind][value["name"]]
    elif kind == "Device":
        if value == {"device": 0}:
            return DEVICE
    elif kind == "str":
        if type(value) is str and TEXT.fullmatch(value):
            return value
    elif type(value) is list and not is_item and len(value) <= MAX_ITEMS:
        return [decode(item, kind, operands, is_item=True) for item in value]
    elif type(value) in (bool, int, float):
        return value
    elif type(value) is dict and len(value) == 1:
        if "tensor" in value and "Tensor" in kind:
            operands.append(parse_layout(value["tensor"]))
            return Slot(len(operands) - 1, operands[-1])
        if value.get("float") in ("inf", "-inf", "nan"):
            return float(value["float"])
        if "complex" in value:
            real, imaginary = value["complex"]
            return complex(real + 0.0, imaginary + 0.0)
    raise RefusedError(f"{brief(value)} is not allowed for a parameter of type {kind}")


def fill(value: Any, tensors: Sequence[Any], device: torch.device) -> Any:
    """Returns decoded arguments with the given tensors and device."""
    if type(value) is Slot:
        return tensors[value.number]
    if type(value) is list:
        return [fill(item, tensors, device) for item in value]
    if type(value) is dict:
        return {name: fill(item, tensors, device) for name, item in value.items()}
    return device if value is DEVICE else value


def find_operation(name: Any) -> Any:
    if name not in ALLOWED:
        raise RefusedError(f"it is not among the allowed operations of version {VERSION}")
    packet, overload = name.split(".")
    try:
        return getattr(getattr(torch.ops.aten, packet), overload)
    except AttributeError:
        raise RefusedError(f"PyTorch {torch.__version__} does not have it; update PyTorch on this machine") from None


def check_arguments(base: str, named: dict[str, Any], operands: Sequence[Layout]) -> None:
    """Refuses the arguments that make an allowed operation unsafe, before anything is called."""
    if not operands and named.get("device") is not DEVICE:
        raise RefusedError("it names no device")
    if named.get("pin_memory"):
        raise RefusedError("pinned memory is not allowed")
    if named.get("dropout_p"):
        raise RefusedError("dropout is not allowed")
    statistics = named.get("running_mean") is not None or named.get("running_var") is not None
    # The schema does not declare this write.
    if statistics and (named.get("training") or named.get("use_input_stats")):
        raise RefusedError("updating running statistics is not allowed")
    if base == "einsum" and len(operands) > MAX_EINSUM_OPERANDS:
        raise RefusedError(f"it has more than {MAX_EINSUM_OPERANDS} operands")
    if base in ("unbind", "split", "chunk"):
        size = operands[0].shape[named.get("dim", 0)]
        step = named.get("split_size", 1)
        if type(step) is int and named.get("chunks", size // max(step, 1)) > MAX_ITEMS:
            raise RefusedError(f"it has more than {MAX_ITEMS} results")


def index_range(slot: Slot, size: int, wraps: bool) -> IndexRange:
    if slot.layout.dtype not in (torch.int32, torch.int64):
        raise RefusedError(f"indices must be int32 or int64, not {slot.layout}")
    if size == 0 and slot.layout.elements:
        raise RefusedError("it indexes an empty dimension")
    return IndexRange(slot.number, -size if wraps else 0, size - 1)


def find_index_ranges(base: str, named: dict[str, Any]) -> list[IndexRange]:
    """Returns the ranges of all operands that a kernel uses as positions in memory."""
    if base == "embedding":
        return [index_range(named["indices"], named["weight"].layout.shape[0], wraps=False)]
    if base in INDEXED_ALONG_DIM:
        return [index_range(named["index"], (named["self"].layout.shape or (1,))[named["dim"]], wraps=False)]
    ranges, dim = [], 0
    for slot in named["indices"] if base in INDEXED_BY_LIST else ():
        if slot is not None and base == "index_put" and slot.layout.dtype == torch.bool:
            dim += len(slot.layout.shape)  # PyTorch checks the shape of a mask on the host.
            continue
        if slot is not None:
            ranges.append(index_range(slot, named["self"].layout.shape[dim], wraps=True))
        dim += 1
    return ranges


def count_flops(base: str, named: dict[str, Any], operands: Sequence[Layout], results: Sequence[Layout]) -> int:
    """Estimates the work of a call: products by their multiply-adds, and one FLOP for each element otherwise."""
    largest = max(layout.elements for layout in (*operands, *results))
    if base in LEFT_FACTOR:
        return largest + 2 * results[0].elements * operands[LEFT_FACTOR[base]].shape[-1]
    if base.startswith("conv"):
        is_transposed = "transpose" in base or named.get("transposed")
        return largest + 2 * (operands if is_transposed else results)[0].elements * math.prod(operands[1].shape[1:])
    if base == "scaled_dot_product_attention":
        rows = math.prod(results[0].shape[:-1])
        return 2 * rows * operands[1].shape[-2] * (operands[0].shape[-1] + results[0].shape[-1])
    if base == "einsum":
        return largest + 2 * count_einsum_terms(named["equation"], operands)
    if base in ("linalg_qr", "_cdist_forward"):
        return 2 * largest * (min(operands[0].shape[-2:]) if base == "linalg_qr" else operands[0].shape[-1])
    if "pool" in base and (window := named.get("kernel_size")):
        sizes = window if type(window) is list else [window]
        return largest + results[0].elements * math.prod(sizes * (int(base.split("pool")[1][0]) // len(sizes)))
    return largest


def count_copy_bytes(base: str, operation: Any, operands: Sequence[Layout]) -> int:
    if base in ("copy", "scaled_dot_product_attention") or torch.Tag.pointwise in operation.tags:
        return 0
    return max((x.elements * x.dtype.itemsize for x in operands if x.elements > x.extent), default=0)


def count_einsum_terms(equation: str, operands: Sequence[Layout]) -> int:
    """Returns the product of the sizes of all labels."""
    sizes: dict[str | int, int] = {}
    for term, layout in zip(equation.replace(" ", "").partition("->")[0].split(","), operands):
        before, _, after = term.partition("...")
        labels: list[str | int] = [*before, *range(len(layout.shape) - len(before) - len(after), 0, -1), *after]
        for label, n in zip(labels, layout.shape):
            sizes[label] = max(sizes.get(label, 0), n)
    return math.prod(sizes.values())


def _avoid_dynamo_import() -> None:
    """Keeps PyTorch's shape functions from importing its compiler, which takes seconds and which a worker never uses.

    At its first call, each of them hides itself from the compiler and caches the result in an attribute. This fills in
    that attribute. A PyTorch without this cache imports the compiler as usual.
    """
    module = sys.modules.get("torch._compile")
    for f in gc.get_referrers(vars(module)) if module else ():
        if isinstance(f, types.FunctionType) and "fn" in f.__code__.co_freevars and f.__closure__:
            wrapped = f.__closure__[f.__code__.co_freevars.index("fn")].cell_contents
            if isinstance(wrapped, types.FunctionType):
                vars(wrapped).setdefault("__dynamo_disable", wrapped)


_avoid_dynamo_import()


def derive(call: Callable[[list[torch.Tensor]], Any], operands: Sequence[Layout]) -> list[Result]:
    """Returns the results of a call on tensors without memory."""
    given = [
        torch.empty(MAX_ELEMENTS, dtype=layout.dtype, device=META).as_strided(
            layout.shape, layout.strides, layout.offset
        )
        for layout in operands
    ]
    owners = {tensor.untyped_storage()._cdata: number for number, tensor in enumerate(given)}
    out = call(given)
    if [layout_of(tensor) for tensor in given] != list(operands):
        raise RefusedError("it resizes one of its arguments")
    results = out if isinstance(out, (list, tuple)) else [out]
    if not all(tensor.is_meta and not tensor.is_conj() and not tensor.is_neg() for tensor in results):
        raise RefusedError("no layout describes its result")
    return [Result(layout_of(tensor), owners.get(tensor.untyped_storage()._cdata)) for tensor in results]


def compare_results(stated: Sequence[Result], derived: Sequence[Result]) -> None:
    """Refuses false results. New memory may have other strides than PyTorch's own, because these differ by kernel."""
    if len(stated) != len(derived):
        raise RefusedError(f"the graph states {len(stated)} results, but it has {len(derived)}")
    for (layout, alias), (real, real_alias) in zip(stated, derived):
        if alias != real_alias:
            raise RefusedError(f"the graph states that a result is a view of tensor {alias}, but it is of {real_alias}")
        if not layout.is_like(real if alias is not None else real._replace(strides=layout.strides, offset=0)):
            raise RefusedError(f"the graph states the result {layout}, but it is {real}")
        if alias is None and layout.may_overlap():
            raise RefusedError(f"the elements of the result {layout} overlap")


def find_writes(operation: Any, named: dict[str, Any]) -> list[int]:
    """Returns the numbers of the tensors that an operation's schema says it writes into."""
    return [named[p.name].number for p in operation._schema.arguments if p.alias_info and p.alias_info.is_write]


def check(encoded: Any) -> Call:
    """Returns the decoded call, or raises RefusedError with the operation's name."""
    name = encoded.get("op") if type(encoded) is dict else None
    try:
        return check_call(name, encoded)
    except RefusedError as err:
        raise RefusedError(f"operation {brief(name)}: {err}") from None
    except Exception as err:  # Malformed JSON and arguments that PyTorch rejects raise many types.
        raise RefusedError(f"operation {brief(name)}: invalid call: {type(err).__name__}: {brief(err)}") from None


def check_call(name: Any, encoded: dict[str, Any]) -> Call:
    operation = find_operation(name)
    base = name.partition(".")[0].removesuffix("_")
    kinds = {p.name: re.sub(r"^Optional\[(.*)\]$", r"\1", str(p.real_type)) for p in operation._schema.arguments}
    operands: list[Layout] = []
    if len(encoded["args"]) > len(kinds):
        raise RefusedError(f"it takes at most {len(kinds)} arguments")
    args = [decode(value, kind, operands) for value, kind in zip(encoded["args"], kinds.values())]
    kwargs = {key: decode(value, kinds[key], operands) for key, value in (encoded.get("kwargs") or {}).items()}
    named = {**dict(zip(kinds, args)), **kwargs}
    check_arguments(base, named, operands)
    ranges = find_index_ranges(base, named)
    stated = [
        Result(parse_layout(layout), None if alias is None else integer(alias, len(operands), "the tensor of a view"))
        for layout, alias in encoded["results"]
    ]
    compare_results(
        stated, derive(lambda given: operation(*fill(args, given, META), **fill(kwargs, given, META)), operands)
    )
    writes = find_writes(operation, named)
    if (encoded.get("writes") or []) != writes:
        raise RefusedError(f"the graph states writes into {brief(encoded.get('writes'))}, but it writes into {writes}")
    is_view = not writes and all(result.alias is not None for result in stated)
    flops = 0 if is_view else count_flops(base, named, operands, [result.layout for result in stated])
    copy_bytes = 0 if is_view else count_copy_bytes(base, operation, operands)
    results = () if writes else tuple(stated)
    return Call(
        name, operation, args, kwargs, named, tuple(operands), results, tuple(writes), tuple(ranges), flops, copy_bytes
    )
