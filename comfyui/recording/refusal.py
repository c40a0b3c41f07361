# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The error for code that cannot be recorded."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Iterable
from types import FrameType

import torch

from ..errors import NeedsLocalModel

_PACK = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_TORCH = os.path.dirname(torch.__file__) + os.sep
_OWN_FOLDERS = (_PACK, os.path.join(_PACK, "recording"), os.path.dirname(traceback.__file__))
_FIX = "remove the node that does this, or load the model with ComfyUI's own loader"


class Refused(NeedsLocalModel):
    """Names an operation that the cluster cannot compute, and the line that asked for it."""

    def __init__(self, what: str, frames: Iterable[tuple[FrameType, int]] | None = None):
        """frames are searched for the caller, innermost first. None means the current stack."""
        self.what = what
        self.where = _find_caller(traceback.walk_stack(sys._getframe()) if frames is None else frames)
        super().__init__(f"distorch cannot run {what} on the cluster ({self.where}); {_FIX}")


def _find_caller(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Returns the file and line of the first frame outside PyTorch, the standard library and this pack."""
    for frame, line in frames:
        path = frame.f_code.co_filename
        if not path.startswith((_TORCH, "<frozen")) and os.path.dirname(os.path.abspath(path)) not in _OWN_FOLDERS:
            return f"{path}, line {line}"
    return "unknown caller"
