# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs PyTorch's operations on divided tensors. An operation without a rule gathers its operands, and runs whole."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from . import attention, tokens
from .tokens import Divided, Refused, Runs

FUSED_NAMESPACE = "comfy_kitchen"

Rule = Callable[..., Any]  # It takes the operation, and then that operation's arguments.


class NoRule(Exception):
    """The operation needs all tokens."""


def dispatch(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    rule = _find_rule(op)
    if rule is None:
        if (result := op.decompose(*args, **kwargs)) is not NotImplemented:
            return result
    elif (divided := _list_divided(args)) and all([tensor.runs for tensor in divided]):
        try:
            return rule(op, *args, **kwargs)
        except NoRule:
            pass
    return _run_whole(op, args, kwargs)


def _list_divided(args: Sequence[Any]) -> list[Divided]:
    flat = [each for arg in args for each in (arg if isinstance(arg, (list, tuple)) else (arg,))]
    return [each for each in flat if type(each) is Divided]


def _require(condition: object) -> None:
    if not condition:
        raise NoRule


def _wrap(result: Any, axis: int, runs: Runs) -> Any:
    if isinstance(result, (list, tuple)):
        return type(result)(_wrap(each, axis, runs) for each in result)
    return Divided(result, axis, runs) if isinstance(result, torch.Tensor) else result


def _count_axes(result: Any) -> int:
    return int((result if isinstance(result, torch.Tensor) else result[0]).ndim)


@functools.cache
def _list_written(op: Any) -> list[tuple[int, str]]:
    """Returns the position and name of each argument that an operation changes."""
    arguments = enumerate(op._schema.arguments)
    return [(index, each.name) for index, each in arguments if each.alias_info and each.alias_info.is_write]


def _run_whole(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Runs any operation on gathered tensors, and copies its writes back to this member's tokens."""
    whole_args, whole_kwargs = tokens.gather((args, kwargs))
    result = (torch.ops.aten.reshape.default if op is torch.ops.aten.view.default else op)(*whole_args, **whole_kwargs)
    for index, name in _list_written(op):
        target = args[index] if index < len(args) else kwargs.get(name)
        whole = whole_args[index] if index < len(args) else whole_kwargs.get(name)
        if isinstance(target, Divided):
            if not target.runs or target.shape != whole.shape:
                raise Refused(f"it changes all tokens through a view, with {op.overloadpacket.__name__}")
            target.local.copy_(tokens.select_own(whole, target.axis, target.runs))
            result = target if result is whole else result
    return _wrap(result, 0, ()) if op.is_view and isinstance(args[0], Divided) else result


def _run_elementwise(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Slices each whole operand that spans the tokens, such as a modulation for each token or a RoPE table."""
    _require(not any(isinstance(value, torch.Tensor) for value in kwargs.values()))
    lead = _list_divided(args)[0]
    from_end = lead.axis - lead.ndim
    is_fused = op.namespace == FUSED_NAMESPACE  # Such a kernel combines the features of one token.
    _require(not is_fused or lead is args[0] and from_end < -1 and tokens.is_everywhere(lead))
    written = _list_written(op)
    _require(all(index < len(args) and isinstance(args[index], Divided) for index, _ in written))

    def localise(value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return value
        is_rotation_table = is_fused and "rope" in op.name() and value.shape[-2:] == (2, 2)
        axis = from_end - 2 if is_rotation_table else from_end
        if isinstance(value, Divided):
            _require(value.runs == lead.runs and value.axis - value.ndim == axis)
            return value.local
        if value.ndim < -axis or value.shape[axis] == 1:
            return value
        _require(value.shape[axis] == lead.shape[lead.axis])
        return tokens.select_own(value, axis, lead.runs)

    result = op(*[localise(arg) for arg in args], **kwargs)
    if not written:
        return _wrap(result, from_end + _count_axes(result), lead.runs)
    if isinstance(result, (list, tuple)):
        return type(result)(args[index] for index, _ in written)
    return None if result is None else args[0]


def _run_on_features(op: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
    """Runs a linear layer or a norm. A norm's first argument lists the last axes, which it combines."""
    _require(isinstance(x, Divided) and not _list_divided(args))
    _require(x.axis < x.ndim - (len(args[0]) if isinstance(args[0], list) else 1))
    return _wrap(op(x.local, *args, **kwargs), x.axis, x.runs)


def _run_along(op: Any, x: Divided, dim: Any = 0, *args: Any, **kwargs: Any) -> Any:
    """Runs an operation that selects from other axes, or reduces them."""
    _require(dim not in (None, []))
    axes = [each % x.ndim for each in (dim if isinstance(dim, list) else [dim])]
    _require(x.axis not in axes)
    result = op(x.local, dim, *args, **kwargs)
    dropped = sum(axis < x.axis for axis in axes) if _count_axes(result) < x.ndim else 0
    return _wrap(result, x.axis - dropped, x.runs)


def _run_complex_view(op: Any, x: Divided) -> Divided:
    """Runs view_as_complex or view_as_real, which remove or add a last axis."""
    _require(x.is_complex() or x.axis < x.ndim - 1)
    return Divided(op(x.local), x.axis, x.runs)


def _run_norm(op: Any, x: Divided, order: float = 2, dim: Any = None, *args: Any, **kwargs: Any) -> Any:
    return _run_along(lambda local, axes: op(local, order, axes, *args, **kwargs), x, dim)


def _clip(runs: Runs, low: int, high: int) -> Runs:
    ends = itertools.accumulate(length for _, length in runs)
    clipped = ((owner, min(end, high) - max(end - length, low)) for (owner, length), end in zip(runs, ends))
    return tuple(run for run in clipped if run[1] > 0)


def _run_slice(op: Any, x: Divided, dim: int = 0, start: Any = None, end: Any = None, step: int = 1) -> Divided:
    if dim % x.ndim != x.axis:
        return Divided(op(x.local, dim, start, end, step), x.axis, x.runs)
    start, end, _ = slice(start, end).indices(x.shape[dim])
    _require(step == 1 and start < end)
    rank = tokens.require_group().rank
    runs = _clip(x.runs, start, end)
    first = tokens.count_tokens(_clip(x.runs, 0, start), rank)
    return Divided(x.local.narrow(dim, first, tokens.count_tokens(runs, rank)), x.axis, runs)


def _run_split(op: Any, x: Divided, sizes: Any, dim: int = 0) -> Any:
    if dim % x.ndim != x.axis:
        return _wrap(op(x.local, sizes, dim), x.axis, x.runs)
    if isinstance(sizes, int):
        sizes = [min(sizes, x.shape[dim] - start) for start in range(0, x.shape[dim], sizes)]
    return [x.narrow(dim, end - size, size) for size, end in zip(sizes, itertools.accumulate(sizes))]


def _run_cat(op: Any, tensors: list[Any], dim: int = 0) -> Divided:
    """A whole tensor that is joined along the tokens, such as the text, is divided too."""
    lead = _list_divided(tensors)[0]
    _require(all(each.ndim == lead.ndim and getattr(each, "axis", lead.axis) == lead.axis for each in tensors))
    if dim % lead.ndim == lead.axis:
        parts = [each if isinstance(each, Divided) else tokens.divide(each, lead.axis) for each in tensors]
        by_owner = itertools.groupby((run for part in parts for run in part.runs), key=lambda run: run[0])
        runs = tuple((owner, sum(length for _, length in adjacent)) for owner, adjacent in by_owner)
        return Divided(op([part.local for part in parts], dim), lead.axis, runs)
    _require(all(getattr(each, "runs", lead.runs) == lead.runs for each in tensors))
    select = functools.partial(tokens.select_own, axis=lead.axis, runs=lead.runs)
    own = [each.local if isinstance(each, Divided) else select(each) for each in tensors]
    return Divided(op(own, dim), lead.axis, lead.runs)


def _run_reshape(_: Any, x: Divided, shape: Any) -> Divided:
    """A view becomes a reshape, because PyTorch chooses it by the reported strides instead of the stored ones."""
    _require(isinstance(shape, list) and x.numel() > 0)
    shape = [x.numel() // -math.prod(shape) if size == -1 else size for size in shape]
    before = math.prod(x.shape[: x.axis])
    count = x.shape[x.axis]
    for axis, size in enumerate(shape):
        if size == count and math.prod(shape[:axis]) == before:
            shape[axis] = x.local.shape[x.axis]
            return Divided(x.local.reshape(shape), axis, x.runs)
    raise NoRule


def _run_tile(op: Any, x: Divided, sizes: list[int], **kwargs: Any) -> Divided:
    """Runs expand or repeat on other axes."""
    axis = x.axis + len(sizes) - x.ndim
    is_repeat = op is torch.ops.aten.repeat.default
    _require(sizes[axis] in ((1,) if is_repeat else (-1, x.shape[x.axis])))
    return Divided(op(x.local, [*sizes[:axis], 1 if is_repeat else -1, *sizes[axis + 1 :]], **kwargs), axis, x.runs)


def _run_transpose(op: Any, x: Divided, first: int, second: int) -> Divided:
    swapped = {first % x.ndim: second % x.ndim, second % x.ndim: first % x.ndim}
    return Divided(op(x.local, first, second), swapped.get(x.axis, x.axis), x.runs)


def _run_permute(op: Any, x: Divided, dims: list[int]) -> Divided:
    return Divided(op(x.local, dims), [dim % x.ndim for dim in dims].index(x.axis), x.runs)


def _run_unsqueeze(op: Any, x: Divided, dim: int) -> Divided:
    return Divided(op(x.local, dim), x.axis + (dim % (x.ndim + 1) <= x.axis), x.runs)


def _run_stack(_: Any, tensors: list[torch.Tensor], dim: int = 0) -> torch.Tensor:
    return torch.cat([each.unsqueeze(dim) for each in tensors], dim)


def _run_attention(
    op: Any, q: Any, k: Any, v: Any, attn_mask: Any = None, dropout_p: float = 0.0, is_causal: bool = False, **rest: Any
) -> torch.Tensor:
    _require(not is_causal and not dropout_p)
    return attention.attend(functools.partial(op, **rest), q, k, v, attn_mask, q.ndim - 2, q.ndim - 2)


# Each name is that of an operation, or of one of its overloads.
RULES: dict[Rule, str] = {
    _run_elementwise: "_to_copy copy_ clone detach alias empty_like zeros_like ones_like gelu silu adaln rms_adaln",
    _run_on_features: "linear layer_norm rms_norm",
    _run_along: "select.int unbind.int squeeze.dim mean.dim sum.dim_IntList softmax.int",
    _run_norm: "linalg_vector_norm.default",
    _run_complex_view: "view_as_complex view_as_real",
    _run_slice: "slice",
    _run_split: "split split_with_sizes",
    _run_cat: "cat.default",
    _run_reshape: "view.default reshape _unsafe_view",
    _run_tile: "expand repeat.default",
    _run_transpose: "transpose.int",
    _run_permute: "permute",
    _run_unsqueeze: "unsqueeze",
    _run_stack: "stack.default",
    _run_attention: "scaled_dot_product_attention",
}


@functools.cache
def _find_rule(op: Any) -> Rule | None:
    if op.namespace not in ("aten", FUSED_NAMESPACE):
        return None
    name = op.overloadpacket.__name__
    is_pointwise = torch.Tag.pointwise in op.tags and torch.Tag.nondeterministic_seeded not in op.tags
    if is_pointwise or op.namespace == FUSED_NAMESPACE and "rope" in name:
        return _run_elementwise
    return next((rule for rule, names in RULES.items() if {op.__name__, name} & set(names.split())), None)
