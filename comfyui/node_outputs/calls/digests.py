# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Hashes the tensors of a call. A comparison with a copy is many times faster, so it keeps some large ones."""

from __future__ import annotations

from typing import NamedTuple

import torch

from ... import wire
from ...lru import LRU

MIN_COPY_BYTES = 1 << 20
MAX_COPY_BYTES = 64 << 20
MAX_TOTAL_BYTES = 128 << 20


def digest_tensor(tensor: torch.Tensor) -> str:
    """Returns the BLAKE3 of a tensor's dtype, shape and content. A first step waits for that of a whole LoRA."""
    from blake3 import blake3  # Only a ComfyUI that is too old for the switch lacks it.

    tensors = {"": tensor}
    hasher = blake3(wire.encode_header(tensors, {})[0])
    for chunk in wire.iterate_data(tensors):
        hasher.update(chunk)
    return str(hasher.hexdigest())


class _Copy(NamedTuple):
    dtype: torch.dtype
    shape: torch.Size
    content: bytes
    digest: str

    def is_copy_of(self, tensor: torch.Tensor) -> bool:
        if (self.dtype, self.shape) != (tensor.dtype, tensor.shape):
            return False
        offset = 0
        for chunk in wire.iterate_data({"": tensor}):
            if not self.content.startswith(chunk, offset):
                return False
            offset += chunk.nbytes
        return True


class RecentDigests:
    """An LRU cache by content, because a node may write into a tensor without a trace.

    A video's encoded text has tens of megabytes, and is a part of each sampling's key in a queue.
    """

    def __init__(self) -> None:
        self._copies: LRU[str, _Copy] = LRU(max_bytes=MAX_TOTAL_BYTES, count_bytes=lambda copy: len(copy.content))

    def compute(self, tensor: torch.Tensor) -> str:
        if not MIN_COPY_BYTES <= tensor.numel() * tensor.element_size() <= MAX_COPY_BYTES:
            return digest_tensor(tensor)
        copy = next((copy for copy in self._copies.values() if copy.is_copy_of(tensor)), None)
        if copy is None:
            content = b"".join(wire.iterate_data({"": tensor}))
            copy = _Copy(tensor.dtype, tensor.shape, content, digest_tensor(tensor))
        self._copies[copy.digest] = copy
        return copy.digest
