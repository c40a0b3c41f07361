# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the masks that repeat one plane, so that a graph needs only that plane. FreeU makes 120 MB of them per step."""

from __future__ import annotations

import torch

from . import calls

MIN_BYTES = 1 << 20


def find_repeated_plane(t: torch.Tensor) -> torch.Tensor | None:
    """Returns a view of the last two dimensions, if their bytes are equal at all indices of the other dimensions."""
    if t.dim() < 3 or t.nbytes < MIN_BYTES or t.is_meta or not t.is_contiguous():
        return None
    with calls.unrecorded():
        plane = t[(0,) * (t.dim() - 2)]
        if plane.numel() == t.numel():
            return None
        is_aligned = not (plane.nbytes % 8 or t.storage_offset() * t.itemsize % 8)
        words = t.view(-1, plane.numel()).view(torch.int64 if is_aligned else torch.uint8)
        rows = words.numpy() if words.is_cpu else words  # PyTorch's comparison on the CPU is not vectorised
        return plane if (rows == rows[0]).all() else None
