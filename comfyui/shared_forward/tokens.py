# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A tensor whose tokens are divided between the members of a forward.

All decisions read only whole shapes and runs, which are equal in all members. So all members reach the same exchanges.
"""

from __future__ import annotations

import contextlib
import contextvars
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

import torch
from torch.utils._pytree import tree_leaves, tree_map

from .exchange import Exchange, Piece

# Long axes are split at multiples of this, because 8-bit attention has one scale for so many queries.
ALIGNMENT = 128
MIN_ALIGNED_TOKENS = 4096

Runs = tuple[tuple[int, int], ...]  # The owner's rank and the length of each consecutive part of an axis.


class Refused(Exception):
    """The forward must run whole on one GPU. Its text is a clause."""


class Group(NamedTuple):
    """One member's view of a divided forward."""

    rank: int
    shares: Sequence[int]
    exchange: Exchange
    dispatch: Callable[[Any, tuple[Any, ...], dict[str, Any]], Any]  # It runs an operation on divided tensors.
    run_outside: Callable[..., Any] | None = None  # It is BlockCheck.run_outside in a step with that check.


_ACTIVE: contextvars.ContextVar[Group | None] = contextvars.ContextVar("distorch_group", default=None)


def active() -> Group | None:
    """Returns None outside a divided forward."""
    return _ACTIVE.get()


@contextlib.contextmanager
def activating(group: Group) -> Iterator[None]:
    token = _ACTIVE.set(group)
    try:
        yield
    finally:
        _ACTIVE.reset(token)


def require_group() -> Group:
    if (group := active()) is None:
        raise Refused('the model keeps a part of a forward for later ones; choose "This GPU only" for it')
    return group


class Divided(torch.Tensor):
    """Reports the whole shape, but stores only this member's tokens.

    Without runs, it is a read-only view of a gathered tensor, and stores all of that view.
    """

    local: torch.Tensor
    axis: int
    runs: Runs

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    def __new__(cls, local: torch.Tensor, axis: int, runs: Runs) -> Divided:
        shape = list(local.shape)
        if runs:
            shape[axis] = sum([length for _, length in runs])
        self: Divided = torch.Tensor._make_wrapper_subclass(cls, shape, dtype=local.dtype, device=local.device)
        self.local = local
        self.axis = axis
        self.runs = runs
        return self

    def contiguous(self, *args: Any, **kwargs: Any) -> Divided:
        """PyTorch would skip it, because the reported strides are always contiguous."""
        local = self.local.contiguous(*args, **kwargs)
        return self if local is self.local else Divided(local, self.axis, self.runs)

    def data_ptr(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise Refused("one of its kernels reads all tokens directly from memory")

    __dlpack__ = data_ptr  # The CUDA kernels of comfy-kitchen get their operands in this way.

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return require_group().dispatch(op, args, kwargs or {})


def is_divided(value: Any) -> bool:
    return isinstance(value, Divided) and bool(value.runs)


def is_everywhere(tensor: Divided) -> bool:
    """Returns whether each member has some tokens. A GPU's custom kernels fail on empty tensors."""
    return len(dict(tensor.runs)) == len(require_group().shares)


def count_tokens(runs: Runs, rank: int) -> int:
    return sum([length for owner, length in runs if owner == rank])


def partition(size: int, shares: Sequence[int]) -> Runs:
    """Returns one run for each member, unless there are fewer tokens than members."""
    unit = ALIGNMENT if size >= MIN_ALIGNED_TOKENS else 1
    bounds = [0]
    for rank, total in enumerate(itertools.accumulate(shares[:-1])):
        latest = (size // unit - (len(shares) - 1 - rank)) * unit
        wanted = round(size * total / sum(shares) / unit) * unit
        bounds.append(min(size, max(bounds[-1] + unit, min(wanted, latest))))
    lengths = (end - start for start, end in itertools.pairwise([*bounds, size]))
    return tuple((rank, length) for rank, length in enumerate(lengths) if length)


def select_own(whole: torch.Tensor, axis: int, runs: Runs) -> torch.Tensor:
    """Returns this member's tokens of a whole tensor, as a view if they are consecutive."""
    rank = require_group().rank
    pieces = whole.split_with_sizes([length for _, length in runs], axis)
    own = [piece for piece, (owner, _) in zip(pieces, runs) if owner == rank] or [whole.narrow(axis, 0, 0)]
    return own[0] if len(own) == 1 else torch.cat(own, axis)


def divide(whole: torch.Tensor, axis: int) -> Divided:
    """Returns a copy of a tensor that all members have. The axis must not be empty."""
    runs = partition(whole.shape[axis], require_group().shares)
    return Divided(select_own(whole, axis, runs).clone(), axis, runs)


def gather(value: Any) -> Any:
    """Returns a nested value with whole tensors. All its divided tensors travel in one exchange."""
    return next(gather_in_turn([value]))


def gather_in_turn(values: Sequence[Any]) -> Iterator[Any]:
    """Gathers each value while the GPU does the work that the caller has issued for the previous one."""
    group = require_group()
    listed = [_list_divided(value) for value in values]
    pieces = [[_make_piece(tensor, len(group.shares)) for tensor in tensors] for tensors in listed]
    received = group.exchange.all_gather(pieces) if any(pieces) else itertools.repeat([])
    for value, tensors, by_rank in zip(values, listed, received):
        wholes = {id(each): _join(each, [parts[index] for parts in by_rank]) for index, each in enumerate(tensors)}
        yield _replace_divided(value, wholes)


def _is_flat(value: Any) -> bool:
    """The operands of attention are flat. The GPU waits while they are handled, and a search of a tree is slow."""
    return type(value) is tuple and all([each is None or isinstance(each, torch.Tensor) for each in value])


def _list_divided(value: Any) -> list[Divided]:
    leaves = value if _is_flat(value) else tree_leaves(value)
    return list({id(leaf): leaf for leaf in leaves if is_divided(leaf)}.values())


def _replace_divided(value: Any, wholes: dict[int, torch.Tensor]) -> Any:
    def replace(leaf: Any) -> Any:
        return wholes.get(id(leaf), leaf.local) if isinstance(leaf, Divided) else leaf

    return tuple(map(replace, value)) if _is_flat(value) else tree_map(replace, value)


def _make_piece(tensor: Divided, members: int) -> Piece:
    shape = tuple(tensor.shape)
    counts = (count_tokens(tensor.runs, rank) for rank in range(members))
    return Piece(tensor.local, [(*shape[: tensor.axis], count, *shape[tensor.axis + 1 :]) for count in counts])


def _join(tensor: Divided, parts: list[torch.Tensor]) -> torch.Tensor:
    """Returns the whole tensor from the part of each member."""
    offsets = [0] * len(parts)
    ordered = []
    for owner, length in tensor.runs:
        ordered.append(parts[owner].narrow(tensor.axis, offsets[owner], length))
        offsets[owner] += length
    return torch.cat(ordered, tensor.axis)
