# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies and compares the arguments of a model call."""

from __future__ import annotations

from typing import Any

import torch

from ..recording import calls
from ..recording.tensors import map_tensors
from ..remote import words

_PLAIN_TYPES = (bool, int, float, str, type(None), torch.dtype, torch.device)


def list_tensors(value: Any) -> list[torch.Tensor]:
    """Returns the tensors in nested lists, tuples and dicts, in order."""
    if type(value) is dict:
        value = list(value.values())
    if type(value) in (list, tuple):
        return [t for item in value for t in list_tensors(item)]
    return [value] if isinstance(value, torch.Tensor) else []


def can_copy(value: Any) -> bool:
    """Returns whether arguments consist of plain values and ordinary CPU tensors that share no memory."""
    tensors = list_tensors(value)
    return _is_plain(value) and len({t.untyped_storage().data_ptr() for t in tensors}) == len(tensors)


def _is_plain(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return value.device == calls.CPU and value.layout is torch.strided and not (value.is_conj() or value.is_neg())
    if type(value) in (list, tuple, dict):
        return all(map(_is_plain, value.values() if type(value) is dict else value))
    return type(value) in _PLAIN_TYPES


def copy(value: Any) -> Any:
    """Returns arguments whose tensors have their own memory. They keep their strides, which select kernels."""

    def copy_tensor(t: torch.Tensor) -> torch.Tensor:
        span = t.as_strided((calls.layout_of(t).extent,), (1,))
        return span.clone().as_strided(t.shape, t.stride(), 0)

    return map_tensors(copy_tensor, value)


def are_identical(a: Any, b: Any) -> bool:
    """Returns whether arguments have the same types, layouts and bits."""
    if type(a) is not type(b):
        return False
    if type(a) is dict:
        return are_identical(list(a.items()), list(b.items()))
    if type(a) in (list, tuple):
        return len(a) == len(b) and all(map(are_identical, a, b))
    if isinstance(a, torch.Tensor):
        is_alike = (a.dtype, a.shape, a.stride(), a.device) == (b.dtype, b.shape, b.stride(), b.device)
        return is_alike and (a.numel() == 0 or torch.equal(words(_flatten(a)), words(_flatten(b))))
    return repr(a) == repr(b)  # 0.0 and -0.0 are equal


def _flatten(t: torch.Tensor) -> torch.Tensor:
    """Returns the elements with a stride of 1, which reshape does not ensure for a single element."""
    return t.contiguous().as_strided((t.numel(),), (1,))
