# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies of other packs' weights, which are found again by their content.

A pack may move, cast or overwrite a weight at any time, and inference tensors have no version counter. So the identity
of a tensor proves nothing, and each use is compared with the uploaded copy. Callers are inside calls.unrecorded.
"""

from __future__ import annotations

import weakref
from collections.abc import Hashable

import torch

from .calls import CPU
from .checksums import compute_checksum

SAMPLED_ELEMENTS = 32  # of a tensor, which select the snapshots that it is compared with
NARROW_DTYPES = (torch.float16, torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2)  # agents widen them exactly
_INTEGERS = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.int8}  # by their bytes


class Snapshot:
    """The values that a contiguous tensor had at one moment."""

    def __init__(self, t: torch.Tensor, stored: torch.dtype):
        """stored is the dtype from which the tensor was cast. The copy has that dtype if no bit is lost."""
        self.data = t.detach().to(CPU, copy=True)
        if stored in NARROW_DTYPES and t.dtype in (torch.float32, *NARROW_DTYPES) and stored.itemsize < t.itemsize:
            narrow = self.data.to(stored)
            self.data = narrow if has_equal_bytes(narrow.to(t.dtype), self.data) else self.data
        self.file, self.name = "", ""  # in graphs; empty until it is uploaded
        self._checksum = None if t.device == CPU else compute_checksum(t)
        self._similar = _by_sample.setdefault(sample(t), weakref.WeakSet())
        self._similar.add(self)

    def matches(self, t: torch.Tensor) -> bool:
        """Returns whether a tensor has these values. A GPU computes a checksum, which is faster than a download."""
        if t.device == CPU or self._checksum is None:
            return has_equal_bytes(self.data.to(t.dtype), t.to(CPU))
        return compute_checksum(t) == self._checksum


# The live snapshots. Each keeps its own set alive.
_by_sample: weakref.WeakValueDictionary[Hashable, weakref.WeakSet[Snapshot]] = weakref.WeakValueDictionary()


def find(t: torch.Tensor) -> Snapshot | None:
    """Returns the snapshot with the dtype, shape and bytes of a contiguous tensor."""
    return next((s for s in tuple(_by_sample.get(sample(t), ())) if s.matches(t)), None)


def sample(t: torch.Tensor) -> Hashable:
    """Returns the dtype, the shape and evenly spaced elements of a tensor."""
    bits = t.detach().reshape(-1).view(_INTEGERS[t.itemsize])
    return t.dtype, t.shape, *bits[:: t.numel() // SAMPLED_ELEMENTS | 1].tolist()


def has_equal_bytes(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Compares two contiguous tensors of one size, as the widest integers that their alignment allows."""
    counts = (a.nbytes, a.storage_offset() * a.itemsize, b.storage_offset() * b.itemsize)
    dtype = next(dtype for size, dtype in _INTEGERS.items() if not any(n % size for n in counts))
    return bool(torch.equal(a.view(-1).view(dtype), b.view(-1).view(dtype)))
