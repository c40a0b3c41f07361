# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checksums of tensors, which are equal on all devices. Callers are inside calls.unrecorded."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Hashable, Sequence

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
    return (
        finish_checksums([t], [start_checksum(t)])[0] if is_asynchronous(t) else (t.dtype, t.shape, _sum_with_numpy(t))
    )


def is_asynchronous(t: torch.Tensor) -> bool:
    """Returns whether Python has to wait for a device before it gets a tensor's checksum."""
    return bool(t.device != CPU)


def _sum_with_numpy(t: torch.Tensor) -> bytes:
    memory = (ctypes.c_char * t.nbytes).from_address(t.data_ptr())  # Tensor.numpy would forbid resizing for ever
    words, factors = np.frombuffer(memory, np.int8 if t.nbytes % 4 else np.int32), _make_factors(CPU).numpy()
    rows, rest = divmod(len(words), ROW_WORDS)
    sums = [np.einsum("ji,i->j", words[: rows * ROW_WORDS].reshape(rows, -1), factors)] if rows else []
    sums += [words[-rest:] @ factors[:rest]] if rest else []
    return b"".join(part.tobytes() for part in sums)


def start_checksum(t: torch.Tensor) -> torch.Tensor:
    """Queues the sums of a contiguous tensor on its device, which computes them before any later write."""
    aligned = t.detach().clone() if t.storage_offset() * t.itemsize % 4 else t.detach()
    words = aligned.as_strided((t.numel(),), (1,)).view(torch.int8 if t.nbytes % 4 else torch.int32)
    factors, (rows, rest) = _make_factors(t.device), divmod(len(words), ROW_WORDS)
    chunks = [*words[: rows * ROW_WORDS].view(rows, -1).split(GPU_ROWS)] if rows else []
    chunks += [words[None, -rest:]] if rest else []
    sums = [(chunk * factors[: chunk.shape[1]]).sum(1) for chunk in chunks]
    return torch.cat(sums) if len(sums) > 1 else sums[0]


def finish_checksums(tensors: Sequence[torch.Tensor], started: Sequence[torch.Tensor]) -> list[Hashable]:
    """Returns the checksums of tensors from the results of start_checksum. It waits for the device once."""
    sums = torch.cat([s.to(started[0].device) for s in started]).cpu().split([len(s) for s in started])
    return [(t.dtype, t.shape, s.numpy().tobytes()) for t, s in zip(tensors, sums)]


@functools.cache
def _make_factors(device: torch.device) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(0).integers(-(1 << 63), 1 << 63, ROW_WORDS)).to(device)
