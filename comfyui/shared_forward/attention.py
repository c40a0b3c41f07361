# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Attention in a divided forward. Each member computes its own queries, with the keys and values of all members."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from . import tokens
from .tokens import Divided

MAX_HEAD_GROUPS = 5
MIN_GROUP_BYTES = 8 << 20  # A smaller group's exchange costs more time than its overlap saves.

Kernel = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, Any], torch.Tensor]  # It takes q, k, v and a mask.


def attend(kernel: Kernel, q: Any, k: Any, v: Any, mask: Any, axis: int, output_axis: int) -> torch.Tensor:
    """Gives the kernel plain tensors. The axes are those of the tokens in q and in the kernel's result."""
    if not _has_own_queries(q, axis):
        return kernel(*tokens.gather((q, k, v, mask)))
    k, v, mask = tokens.gather((k, v, mask))
    return Divided(kernel(q.local, k, v, _select_mask(mask, q)), output_axis, q.runs)


def override(inner: Any, function: Any, q: Any, k: Any, v: Any, heads: int, *args: Any, **kwargs: Any) -> Any:
    """ComfyUI's attention hook. inner is the hook that it replaces, or None.

    One group of heads travels while the GPU computes the previous one.
    """
    mask = args[0] if args else kwargs.pop("mask", None)
    call = function if inner is None else functools.partial(inner, function)
    skips_reshape = args[2] if len(args) > 2 else kwargs.get("skip_reshape")
    skips_output_reshape = args[3] if len(args) > 3 else kwargs.get("skip_output_reshape")
    axis, head_axis = (2, 1) if skips_reshape else (1, 2)
    output_axis, output_head_axis = (2, 1) if skips_output_reshape else (1, 2)
    groups = _count_groups(q, k, v, mask, heads, axis)

    def kernel(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, mask: Any) -> torch.Tensor:
        output: torch.Tensor = call(q, k, v, heads // groups, mask, *args[1:], **kwargs)
        return output

    if groups == 1:
        return attend(kernel, q, k, v, mask, axis, output_axis)
    (mask,) = tokens.gather((mask,))
    mask = _select_mask(mask, q)
    chunks = ([Divided(each, axis, whole.runs) for each in whole.local.chunk(groups, head_axis)] for whole in (k, v))
    queries = q.local.chunk(groups, head_axis)
    gathered = tokens.gather_in_turn(list(zip(*chunks)))
    outputs = [kernel(own, keys, values, mask) for own, (keys, values) in zip(queries, gathered)]
    return Divided(torch.cat(outputs, output_head_axis), output_axis, q.runs)


def _has_own_queries(q: Any, axis: int) -> bool:
    return tokens.is_divided(q) and q.axis == axis and tokens.is_everywhere(q)


def _select_mask(mask: Any, q: Divided) -> Any:
    has_queries = mask is not None and mask.ndim > 1 and mask.shape[-2] == q.shape[q.axis]
    return tokens.select_own(mask, -2, q.runs) if has_queries else mask


def _count_groups(q: Any, k: Any, v: Any, mask: Any, heads: int, axis: int) -> int:
    """Returns a divisor of the keys' heads, which may be fewer than those of the queries."""
    is_shared_mask = mask is None or mask.ndim < 3 or mask.shape[-3] == 1
    if not is_shared_mask or not _has_own_queries(q, axis) or q.ndim != axis + 2:
        return 1
    if not all(tokens.is_divided(each) and each.axis == axis for each in (k, v)):
        return 1
    key_heads = k.shape[1] if axis == 2 else heads * k.shape[2] // q.shape[2]
    limit = min(MAX_HEAD_GROUPS, (k.numel() + v.numel()) * k.element_size() // MIN_GROUP_BYTES)
    return next((count for count in range(limit, 1, -1) if key_heads % count == 0), 1)
