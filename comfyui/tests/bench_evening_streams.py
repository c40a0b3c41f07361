# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs a model's code on the meta device, and charges its work to the two streams of a simulated GPU."""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Hashable, Iterable
from typing import Any, NamedTuple

import torch
from bench_evening_trace import list_tensors, pc_cost
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

COPY_SECONDS = 10e-6  # The latency of each copy through a slot.
META = torch.device("meta")
SCALAR_READS = ("item", "is_nonzero", "_local_scalar_dense")
DEVICE_COPIES = ("cat", "clone", "contiguous", "copy_")
# The copies of these files exist only in a divided forward. A model's own copies are free, as in an undivided one.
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


class Kind(NamedTuple):
    """The properties of an operation that do not depend on its operands."""

    name: str
    is_view: bool  # Some of these copy if they must, such as reshape.
    is_copy: bool


@functools.cache
def classify(op: Any) -> Kind:
    name = op.overloadpacket.__name__
    return Kind(name, op.is_view, name in DEVICE_COPIES)


class Output(NamedTuple):
    """A tensor that an operation allocates."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype


class Operand(NamedTuple):
    """An operand that an operation changes and returns."""

    position: int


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


def add_key(values: Iterable[Any], key: list[Hashable]) -> bool:
    """Appends the properties of operands on which a result's shape depends. Returns whether any is on the GPU."""
    is_on_gpu = False
    for value in values:
        if isinstance(value, torch.Tensor):
            key += value.shape, value.stride(), value.dtype
            is_on_gpu |= value.is_meta
        elif type(value) is list:
            key.append(len(value))
            is_on_gpu |= add_key(value, key)
        else:
            key += type(value), value
            is_on_gpu |= type(value) is torch.device and value == META
    return is_on_gpu


class Launcher(TorchDispatchMode):
    """Caches the shapes of each result, because PyTorch's meta kernels take far longer than a real launch.

    Operations without a meta operand really compute.
    """

    def __init__(self, streams: Streams) -> None:
        super().__init__()
        self._streams = streams
        self._launches: dict[Hashable, tuple[Any, float]] = {}  # Each has a result's description, and its seconds.

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """PyTorch's wrapper would slow each operation, and hide its caller."""
        return False

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if types:  # A divided tensor first applies its rule, which issues operations on plain tensors.
            return NotImplemented
        kwargs = kwargs or {}
        kind = classify(op)
        result = self._view(op, kind, args, kwargs) if kind.is_view else self._launch(op, kind, args, kwargs)
        if kind.is_copy and (result is not args[0] or not kind.is_view) and result.is_meta:
            caller = sys._getframe(1).f_code
            if caller.co_filename.endswith(DIVIDING_FILES) and caller.co_name != kind.name:
                self._streams.compute(2 * result.nbytes / self._streams.rates.bytes_per_second)
        return result

    def _view(self, op: Any, kind: Kind, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """A view's meta kernel is as fast as its real one. A weight stays on the GPU even for an input in RAM."""
        if kind.name == "to" and args[0].is_meta:
            args = tuple([META if type(arg) is torch.device else arg for arg in args])
            kwargs = {**kwargs, "device": META} if "device" in kwargs else kwargs
        return op(*args, **kwargs)

    def _launch(self, op: Any, kind: Kind, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        parts: list[Hashable] = [op, *kwargs]
        if not add_key(args, parts) | add_key(kwargs.values(), parts):
            return op(*args, **kwargs)
        if kind.name in SCALAR_READS:
            sleep_until(self._streams.compute_end)
            return 1.0 if kind.name != "is_nonzero" and args[0].is_floating_point() else True
        key = tuple(parts)
        if (launch := self._launches.get(key)) is None:
            launch = self._launches[key] = self._run_meta_kernel(op, kind.name, args, kwargs)
        result, seconds = launch
        if seconds:
            self._streams.compute(seconds)
        return allocate(result, args)

    def _run_meta_kernel(self, op: Any, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, float]:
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
        is_tensor = isinstance(result, torch.Tensor)
        work = pc_cost.count_work(name, [t.shape for t in operands], result.shape) if is_tensor else None
        return describe_result(result, args), pc_cost.compute_seconds([work] if work else [], self._streams.rates)
