# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checksums of tensors, which are equal on all devices. Callers are inside calls.unrecorded."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Hashable

import numpy as np
import torch

from .calls import CPU

ROW_WORDS = 1 << 14  # that share one sum; their factors fit in the CPU's cache
GPU_ROWS = 1 << 8  # that a GPU multiplies at a time


def compute_checksum(t: torch.Tensor) -> Hashable:
    """Returns the dtype, the shape and a multilinear hash modulo 2**64 of each row of words of a tensor.

    Two different tensors have the same checksum with a probability of at most 2**-32.
    """
    t = t.contiguous()
    return t.dtype, t.shape, _sum_with_numpy(t) if t.device == CPU else _sum_with_torch(t)


def _sum_with_numpy(t: torch.Tensor) -> bytes:
    memory = (ctypes.c_char * t.nbytes).from_address(t.data_ptr())  # Tensor.numpy would forbid resizing for ever
    words, factors = np.frombuffer(memory, np.int8 if t.nbytes % 4 else np.int32), _make_factors(CPU).numpy()
    rows, rest = divmod(len(words), ROW_WORDS)
    sums = [np.einsum("ji,i->j", words[: rows * ROW_WORDS].reshape(rows, -1), factors)] if rows else []
    sums += [words[-rest:] @ factors[:rest]] if rest else []
    return b"".join(part.tobytes() for part in sums)


def _sum_with_torch(t: torch.Tensor) -> bytes:
    aligned = t.detach().clone() if t.storage_offset() * t.itemsize % 4 else t.detach()
    words = aligned.as_strided((t.numel(),), (1,)).view(torch.int8 if t.nbytes % 4 else torch.int32)
    factors, (rows, rest) = _make_factors(t.device), divmod(len(words), ROW_WORDS)
    chunks = [*words[: rows * ROW_WORDS].view(rows, -1).split(GPU_ROWS)] if rows else []
    chunks += [words[None, -rest:]] if rest else []
    return bytes(torch.cat([(chunk * factors[: chunk.shape[1]]).sum(1) for chunk in chunks]).cpu().numpy())


@functools.cache
def _make_factors(device: torch.device) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(0).integers(-(1 << 63), 1 << 63, ROW_WORDS)).to(device)
