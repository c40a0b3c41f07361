# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has agents merge the LoRAs of a text encoder once, although ComfyUI converts its weights to float32 in every call.

An agent computes a value once if it depends on weights alone and can replace one of them. The float32 copy of a 16-bit
weight cannot, so the copy and the merge before it would be part of every forward. Here the copy is recorded as a
product with an input of ones, which is exact. Only the merged 16-bit weight then depends on weights alone.
"""

from __future__ import annotations

from typing import Any

import torch

from .recorder import thread
from .tensors import Remote, root_of

_HALF_DTYPES = (torch.float16, torch.bfloat16)


def install() -> None:
    """Wraps Remote.to."""
    convert = Remote.to

    def to(self: Remote, *args: Any, **kwargs: Any) -> Any:
        out = convert(self, *args, **kwargs)
        active = thread.recorder
        if active is None or not _is_merged_weight(self) or self.dtype not in _HALF_DTYPES:
            return out
        if out.dtype != torch.float32 or out.device != self.device or not (out.dim() and out.is_contiguous()):
            return out
        if self.device not in active.ones:
            active.ones[self.device] = torch.ones(1, dtype=torch.float32, device=self.device)
        return self * active.ones[self.device]

    setattr(Remote, "to", to)  # noqa: B010 (mypy refuses the assignment)


def _is_merged_weight(t: Remote) -> bool:
    """Returns whether a tensor is a parameter that is computed from weights."""
    root = root_of(t)
    return root.owner is None and type(root.source) is tuple and getattr(t, "_is_param", False)
