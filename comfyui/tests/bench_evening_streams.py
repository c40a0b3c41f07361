# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs a model's code on the meta device, and charges its work to the two streams of a simulated GPU."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import time
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, NamedTuple

import torch
from bench_evening_trace import list_tensors, pc_cost
from torch.utils._pytree import tree_map_only

COPY_SECONDS = 10e-6  # The latency of each copy through a slot.
META = torch.device("meta")
DISPATCH_KEY = "TESTING_ONLY_GenericMode"  # PyTorch has no kernels for it.
NAMESPACES = ("aten", "comfy_kitchen")
# These operations keep their meta kernels. The first one is fast, and the others would only slow the start.
SKIPPED = re.compile(r"::empty_strided$|backward|_foreach|sparse|\.\w*out$")
HAS_META, HAS_SUBCLASS = 1, 2
SCALAR_READS = ("item", "is_nonzero", "_local_scalar_dense")
DEVICE_COPIES = ("cat", "clone", "copy_")
# The copies of these files exist only in a divided forward. A model's own copies are free, as in an undivided one.
# That includes its calls of Divided.contiguous.
DIVIDING_FILES = tuple(os.path.join("shared_forward", name) for name in ("attention.py", "exchange.py", "tokens.py"))


class Streams:
    """A compute stream and a copy stream. Each runs its work in order. Times are those of time.perf_counter."""

    def __init__(self, rates: pc_cost.Rates, slot_rate: float) -> None:
        self.rates = rates
        self.slot_rate = slot_rate  # Bytes per second, for both directions together.
        self.compute_end = 0.0
        self.copy_end = 0.0
        self.compute_seconds = 0.0  # The total of all work so far.
        self.copy_seconds = 0.0

    def compute(self, seconds: float) -> None:
        self.compute_end = max(self.compute_end, time.perf_counter()) + seconds
        self.compute_seconds += seconds

    def copy(self, sizes: Iterable[int]) -> None:
        """Issues a copy through the slot for each number of bytes."""
        seconds = sum([COPY_SECONDS + size / self.slot_rate for size in sizes])
        self.copy_end = max(self.copy_end, time.perf_counter()) + seconds
        self.copy_seconds += seconds


def sleep_until(end: float) -> None:
    if (seconds := end - time.perf_counter()) > 0:
        time.sleep(seconds)


class Output(NamedTuple):
    """A tensor that an operation allocates."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype


class Operand(NamedTuple):
    """An operand that an operation changes and returns."""

    position: int


class Launch(NamedTuple):
    result: Any  # A value of describe_result.
    seconds: float
    is_copy: bool  # Its seconds count only if the division has added it.


def describe_result(result: Any, args: tuple[Any, ...]) -> Any:
    if isinstance(result, (list, tuple)):
        return [describe_result(each, args) for each in result]
    if not isinstance(result, torch.Tensor):
        return result
    position = next((index for index, arg in enumerate(args) if arg is result), None)
    return Output(tuple(result.shape), result.stride(), result.dtype) if position is None else Operand(position)


def allocate(result: Any, args: tuple[Any, ...]) -> Any:
    """Returns new tensors for a value of describe_result."""
    if type(result) is Output:
        return torch.empty_strided(result.shape, result.stride, dtype=result.dtype, device=META)
    if type(result) is Operand:
        return args[result.position]
    return tuple([allocate(each, args) for each in result]) if type(result) is list else result


def add_key(values: Iterable[Any], key: list[Hashable]) -> int:
    """Appends the properties of operands on which a result's shape depends. Returns HAS_META and HAS_SUBCLASS."""
    flags = 0
    for value in values:
        kind = type(value)
        if kind is torch.Tensor or kind is torch.nn.Parameter:
            key += value.shape, value.stride(), value.dtype
            flags |= value.is_meta
        elif kind is list:
            key.append(len(value))
            flags |= add_key(value, key)
        elif issubclass(kind, torch.Tensor):
            key.append(kind)
            return HAS_SUBCLASS
        else:
            key += kind, value
            flags |= kind is torch.device and value == META
        if flags & HAS_SUBCLASS:
            break
    return flags


def list_operations() -> Iterator[Any]:
    """Omits views, whose meta kernels are as fast as real ones. A view that must copy calls another operation."""
    for name in torch._C._dispatch_get_all_op_names():
        namespace, _, rest = name.partition("::")
        if namespace in NAMESPACES and not SKIPPED.search(name):
            packet, _, overload = rest.partition(".")
            op = getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")
            if not op.is_view:
                yield op


class Launcher:
    """Caches the shapes of each result, because PyTorch's meta kernels take far longer than a real launch.

    It has the kernels of a dispatch key, which views skip. A TorchDispatchMode would make each view many times as
    slow as a real one. Operations without a meta operand really compute. A process can have only one launcher.
    """

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._launches: dict[Hashable, Launch] = {}
        self._key = torch._C._dispatch_key_parse(DISPATCH_KEY)
        self._libraries = {name: torch.library.Library(name, "IMPL", DISPATCH_KEY) for name in ("_", *NAMESPACES)}
        self._libraries["_"].fallback(torch.library.fallthrough_kernel, DISPATCH_KEY)
        for op in list_operations():
            self._libraries[op.namespace].impl(op, functools.partial(self._dispatch, op))

    def launching(self) -> contextlib.AbstractContextManager[Any]:
        """Surrounds the code whose operations go to the streams. It affects only this thread."""
        guard: contextlib.AbstractContextManager[Any] = torch._C._IncludeDispatchKeyGuard(self._key)
        return guard

    def _bypassing(self) -> Any:
        return torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(self._key))

    def _dispatch(self, op: Any, *args: Any, **kwargs: Any) -> Any:
        parts: list[Any] = [id(op), *kwargs]
        flags = add_key((*args, *kwargs.values()), parts)
        if flags & HAS_SUBCLASS:  # A divided tensor applies its rule, which issues operations on plain tensors.
            return parts[-1].__torch_dispatch__(op, (parts[-1],), args, kwargs)
        if not flags & HAS_META:
            with self._bypassing():
                return op(*args, **kwargs)
        key = tuple(parts)
        if (launch := self._launches.get(key)) is None:
            name = op.overloadpacket.__name__
            if name in SCALAR_READS:
                sleep_until(self._streams.compute_end)
                return 1.0 if name != "is_nonzero" and args[0].is_floating_point() else True
            with self._bypassing():
                launch = self._launches[key] = self._run_meta_kernel(op, name, args, kwargs)
        if launch.is_copy:
            caller = sys._getframe(1).f_code
            if caller.co_filename.endswith(DIVIDING_FILES) and caller.co_name != "contiguous":
                self._streams.compute(launch.seconds)
        elif launch.seconds:
            self._streams.compute(launch.seconds)
        return allocate(launch.result, args)

    def _run_meta_kernel(self, op: Any, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Launch:
        """A weight gets the dtype of the first other operand, because ComfyUI has loaded it with 32 bits for a CPU."""
        operands = list_tensors(args)
        dtypes = (t.dtype for t in operands if t.is_floating_point() and not isinstance(t, torch.nn.Parameter))
        dtype = next(dtypes, None)

        def move(value: Any) -> Any:
            if isinstance(value, torch.device):
                return META
            return value.to(META, dtype if isinstance(value, torch.nn.Parameter) else None)

        args, kwargs = tree_map_only((torch.Tensor, torch.device), move, (args, kwargs))
        result = op(*args, **kwargs)
        if name in DEVICE_COPIES:
            return Launch(describe_result(result, args), 2 * result.nbytes / self._streams.rates.bytes_per_second, True)
        is_tensor = isinstance(result, torch.Tensor)
        work = pc_cost.count_work(name, [t.shape for t in operands], result.shape) if is_tensor else None
        seconds = pc_cost.compute_seconds([work] if work else [], self._streams.rates)
        return Launch(describe_result(result, args), seconds, False)
