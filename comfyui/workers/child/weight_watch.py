# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sees every tensor operation of a cheap node, because samples of the weights could miss a write."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode


class WeightWatch(TorchDispatchMode):
    """Notes an operation that reads a weight of some models, or writes into a tensor from before the watch."""

    def __init__(self, models: Iterable[torch.nn.Module]) -> None:
        super().__init__()
        self.may_have_written = False
        self._weights = _locate([[*model.parameters(), *model.buffers()] for model in models])
        self._created: set[int] = set()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """PyTorch would otherwise import its compiler, which takes seconds."""
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not func._schema.is_mutable and not _locate(result) - _locate(args):  # It is a view, or returns a number.
            return result
        self.may_have_written |= not self._weights.isdisjoint(_locate([args, *(kwargs or {}).values()]))
        if func._schema.is_mutable:
            self.may_have_written |= result is None or not self._created.issuperset(_locate(result))
        else:
            self._created |= _locate(result)
        return result


def _locate(value: Any) -> set[int]:
    """Returns the addresses of the memory of some tensors. A tensor that hides its memory counts by its id."""
    if isinstance(value, (list, tuple)):
        return set().union(*map(_locate, value))
    if not isinstance(value, torch.Tensor):
        return set()
    try:
        return {value.untyped_storage().data_ptr()} - {0}  # An empty tensor has no memory.
    except RuntimeError:
        return {id(value)}
