# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes one block of each kind both divided and whole. That shows whether a division is right, and faster."""

from __future__ import annotations

import collections
import time
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from . import tokens
from .tokens import Refused

MAX_ERROR = 0.01  # Of a block's result, relative to its L2 norm. Rounding to bfloat16 changes about 0.003.
MAX_UNEQUAL_ERROR = 0.1  # Another model of GPU rounds 8-bit products, and LoRAs in 8-bit weights, differently.
MIN_SPEEDUP = 1.0  # A single block understates the gain, because no earlier work hides its Python code.
# A whole block's first run also chooses kernels and allocates memory. So it is timed again if it is short, or if
# ComfyUI's share of it would take longer than the divided block.
MAX_SHORT_SECONDS = 0.25
MAX_OWN_RATIO = 1.1
CHUNK_ELEMENTS = 1 << 22  # The comparison converts so many values at once.

Call = tuple[tuple[Any, ...], dict[str, Any]]


class TooSlow(Exception):
    """The divided blocks are no faster than whole ones."""


def number_kinds(descriptions: Sequence[Hashable]) -> list[int]:
    """Returns a number for each block, which is equal for equal descriptions."""
    numbers: dict[Hashable, int] = {}
    return [numbers.setdefault(description, len(numbers)) for description in descriptions]


def measure_error(got: Any, expected: Any) -> float:
    """Returns the largest relative L2 error of any tensor. It is NaN if a value is not finite."""
    errors = [torch.zeros(())]
    for first, second in zip(tree_leaves(got), tree_leaves(expected), strict=True):
        if isinstance(second, torch.Tensor) and second.numel():
            chunks = zip(first.flatten().split(CHUNK_ELEMENTS), second.flatten().split(CHUNK_ELEMENTS), strict=True)
            norms = [torch.stack([(a.float() - b.float()).norm(), b.float().norm()]) for a, b in chunks]
            difference, size = torch.stack(norms).cpu().norm(dim=0)
            errors.append(difference / size.clamp(min=1e-30))
    return float(torch.stack(errors).max())


def _copy(call: Call) -> Call:
    """A block may change its inputs."""
    copied: Call = tree_map_only(torch.Tensor, torch.clone, call)
    return copied


def _make_repeatable(block: torch.nn.Module, forward: Callable[..., Any]) -> Callable[..., Any]:
    """Call it before the block's first run. Each run adds a LoRA to a prefetched, offloaded weight in place."""
    patched = (vars(module) for module in block.modules() if vars(module).get("weight_lowvram_function"))
    prefetched = filter(None, (attributes.get("_prefetch") for attributes in patched))
    buffers = [each["xfer_dest"] for each in prefetched if each["signature"] is None and not each["resident"]]
    copies = [buffer.clone() for buffer in buffers]

    def repeat(*args: Any, **kwargs: Any) -> Any:
        for buffer, copy in zip(buffers, copies):
            buffer.copy_(copy)
        return forward(*args, **kwargs)

    return repeat


class BlockCheck:
    """It follows one step in each member. Only ComfyUI, which has rank 0, computes whole blocks and judges."""

    def __init__(self, kinds: Sequence[int], is_equal: bool = True) -> None:
        """kinds has ComfyUI's result of number_kinds. is_equal tells that all members have one model of GPU."""
        self._kinds = kinds
        self._max_error = MAX_ERROR if is_equal else MAX_UNEQUAL_ERROR
        self._counts = collections.Counter(kinds)
        self._checked: set[Hashable] = set()
        self._whole_seconds: dict[int, float] = {}  # By kind, for all its blocks.
        self._divided_seconds: dict[int, float] = {}

    @property
    def whole_seconds(self) -> float:
        """The time of the divided blocks of one forward, if ComfyUI computes them alone."""
        return sum(self._whole_seconds.values())

    def run(self, index: int, block: torch.nn.Module, forward: Callable[..., Any], call: Call) -> Any:
        """Returns the divided result of a block. Raises Refused or TooSlow."""
        kind = self._kinds[index]
        name = (kind, *(leaf.ndim for leaf in tree_leaves(call) if torch.is_tensor(leaf)))
        if name not in self._checked:
            self._checked.add(name)
            return self._check(kind, block, forward, call)
        return forward(*call[0], **call[1])

    def judge(self) -> None:
        """Raises TooSlow."""
        if self.whole_seconds < MIN_SPEEDUP * sum(self._divided_seconds.values()):
            raise TooSlow

    def _check(self, kind: int, block: torch.nn.Module, forward: Callable[..., Any], call: Call) -> Any:
        """Only later runs are timed and compared. The first one loads the weights, and rounds a LoRA differently."""
        group = tokens.require_group()
        inputs = _copy(call)
        repeat = _make_repeatable(block, forward)
        result = forward(*call[0], **call[1])
        if not any(isinstance(leaf, torch.Tensor) for leaf in tree_leaves(result)):
            raise Refused("its blocks return no tensor")
        expected, whole_seconds = self._time_whole(repeat, inputs)
        repeated, divided_seconds = self._time(repeat, _copy(inputs), is_shared=True)
        repeated = tokens.gather(repeated)
        if group.rank == 0 and not (error := measure_error(repeated, expected)) <= self._max_error:
            raise Refused(f"a divided block differs from the whole one by {error:.1%}")
        del expected, repeated
        own_seconds = whole_seconds * group.shares[0] / sum(group.shares)
        is_doubtful = divided_seconds < MAX_SHORT_SECONDS or own_seconds > MAX_OWN_RATIO * divided_seconds
        if group.exchange.broadcast(is_doubtful):
            whole_seconds = min(whole_seconds, self._time_whole(repeat, inputs)[1])
        if group.exchange.broadcast(whole_seconds < MIN_SPEEDUP * divided_seconds):  # It may have been disturbed.
            divided_seconds = min(divided_seconds, self._time(repeat, _copy(inputs), is_shared=True)[1])
        if group.rank == 0:
            self._record(kind, whole_seconds, divided_seconds)
        return result

    def _time_whole(self, forward: Callable[..., Any], call: Call) -> tuple[Any, float]:
        """The other members only send their tokens."""
        whole = tokens.gather(_copy(call))
        return self._time(forward, whole) if tokens.require_group().rank == 0 else (None, 0.0)

    def _time(self, forward: Callable[..., Any], call: Call, is_shared: bool = False) -> tuple[Any, float]:
        """With is_shared, all members begin together, and the slowest one counts."""
        exchange = tokens.require_group().exchange

        def read_clock() -> float:
            exchange.bus.synchronize()
            if is_shared:
                exchange.broadcast(0)
            return time.perf_counter()

        start = read_clock()
        result = forward(*call[0], **call[1])
        return result, read_clock() - start

    def _record(self, kind: int, whole_seconds: float, divided_seconds: float) -> None:
        """Judges as soon as most blocks are known, so that a slow division costs only a few blocks."""
        self._whole_seconds[kind] = self._counts[kind] * whole_seconds
        self._divided_seconds[kind] = self._counts[kind] * divided_seconds
        if 2 * sum(self._counts[known] for known in self._whole_seconds) > len(self._kinds):
            self.judge()
