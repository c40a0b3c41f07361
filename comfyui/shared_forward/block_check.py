# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes parts of a forward both divided and whole. That shows whether a division is right, and faster.

The parts are one block of each kind, and each distinct operation, layer and attention outside the blocks.
"""

from __future__ import annotations

import collections
import contextlib
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from . import tokens
from .tokens import Refused

MAX_ERROR = 0.01  # Of a block's result, relative to its L2 norm. Rounding to bfloat16 changes about 0.003.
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
    """Returns the largest relative L2 error of any tensor. It is not finite if only got has such a value."""
    errors = [torch.zeros(())]
    for first, second in zip(tree_leaves(got), tree_leaves(expected), strict=True):
        if isinstance(second, torch.Tensor) and second.numel():
            chunks = zip(first.flatten().split(CHUNK_ELEMENTS), second.flatten().split(CHUNK_ELEMENTS), strict=True)
            norms = [_measure_norms(*pair) for pair in chunks]
            difference, size = torch.stack(norms).cpu().norm(dim=0)
            errors.append(difference / size.clamp(min=1e-30))
    return float(torch.stack(errors).max())


def _measure_norms(got: torch.Tensor, expected: torch.Tensor) -> torch.Tensor:
    """Returns the norms of the difference and of expected. A mask or an unfilled buffer has infinite values."""
    got, expected = (each if each.is_complex() else each.float() for each in (got, expected))
    is_finite = expected.isfinite()
    return torch.stack([each.where(is_finite, 0).norm() for each in (got - expected, expected)])


def _copy(call: Call) -> Call:
    """A block may change its inputs."""
    copied: Call = tree_map_only(torch.Tensor, torch.clone, call)
    return copied


def _make_repeatable(block: object, forward: Callable[..., Any]) -> Callable[..., Any]:
    """Call it before the block's first run. Each run adds a LoRA to a prefetched, offloaded weight in place."""
    modules = block.modules() if isinstance(block, torch.nn.Module) else ()
    patched = (vars(module) for module in modules if vars(module).get("weight_lowvram_function"))
    prefetched = filter(None, (attributes.get("_prefetch") for attributes in patched))
    buffers = [each["xfer_dest"] for each in prefetched if each["signature"] is None and not each["resident"]]
    copies = [buffer.clone() for buffer in buffers]

    def repeat(*args: Any, **kwargs: Any) -> Any:
        for buffer, copy in zip(buffers, copies):
            buffer.copy_(copy)
        return forward(*args, **kwargs)

    return repeat


class BlockCheck:
    """It follows one step in each member. Only the group's leader, with rank 0, computes whole blocks and judges."""

    def __init__(self, kinds: Sequence[int], max_error: float = MAX_ERROR) -> None:
        """kinds has ComfyUI's result of number_kinds."""
        self.kinds = kinds
        self._max_error = max_error
        self._counts = collections.Counter(kinds)
        self._checked: set[Hashable] = set()
        self._is_in_part = False  # A block or another part is running.
        self._run_counts: collections.Counter[int] = collections.Counter()  # By kind.
        self._whole_seconds: dict[int, float] = {}  # By kind, for one block.
        self._divided_seconds: dict[int, float] = {}

    @property
    def whole_seconds(self) -> float:
        """The time of the blocks that this step has divided, if ComfyUI computes them alone."""
        return sum(self._run_counts[kind] * seconds for kind, seconds in self._whole_seconds.items())

    def run(self, index: int, block: torch.nn.Module, forward: Callable[..., Any], call: Call) -> Any:
        """Returns the divided result of a block. Raises Refused or TooSlow."""
        kind = self.kinds[index]
        name = (kind, *(leaf.ndim for leaf in tree_leaves(call) if torch.is_tensor(leaf)))
        self._run_counts[kind] += 1
        with self._entering(name) as is_new:
            return self._check(kind, block, forward, call) if is_new else forward(*call[0], **call[1])

    def run_outside(self, label: Hashable, layer: object, function: Callable[..., Any], call: Call) -> Any:
        """Returns the divided result of a call that may be outside the blocks. Raises Refused.

        label must be equal in all members. layer has the call's weights, or is None.
        """
        if self._is_in_part or not any(map(tokens.is_divided, tree_leaves(call))):
            return function(*call[0], **call[1])
        operands = ((leaf.shape, getattr(leaf, "axis", None)) for leaf in tree_leaves(call[0]) if torch.is_tensor(leaf))
        with self._entering((label, *operands)) as is_new:
            if not is_new:
                return function(*call[0], **call[1])
            inputs = _copy(call)
            repeat = _make_repeatable(layer, function)
            result = function(*call[0], **call[1])
            if any(map(tokens.is_divided, tree_leaves(result))):  # Otherwise it has run whole.
                args, kwargs = tokens.gather(_copy(inputs))
                expected = repeat(*args, **kwargs) if tokens.require_group().rank == 0 else None
                del args, kwargs
                self._compare(repeat(*inputs[0], **inputs[1]), expected, "operation outside the blocks")
            return result

    def judge(self) -> None:
        """Raises TooSlow."""
        whole, divided = (
            sum(self._counts[kind] * seconds for kind, seconds in by_kind.items())
            for by_kind in (self._whole_seconds, self._divided_seconds)
        )
        if whole < MIN_SPEEDUP * divided:
            raise TooSlow

    @contextlib.contextmanager
    def _entering(self, name: Hashable) -> Iterator[bool]:
        """Surrounds a part, and yields whether it is the first one with that name."""
        is_new = name not in self._checked
        self._checked.add(name)
        was_in_part = self._is_in_part
        self._is_in_part = True
        try:
            yield is_new
        finally:
            self._is_in_part = was_in_part

    def _compare(self, divided: Any, expected: Any, subject: str) -> None:
        whole = tokens.gather(divided)
        if tokens.require_group().rank == 0 and not (error := measure_error(whole, expected)) <= self._max_error:
            raise Refused(f"a divided {subject} differs from the whole one by {error:.1%}")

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
        self._compare(repeated, expected, "block")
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
        self._whole_seconds[kind] = whole_seconds
        self._divided_seconds[kind] = divided_seconds
        if 2 * sum(self._counts[known] for known in self._whole_seconds) > len(self.kinds):
            self.judge()
