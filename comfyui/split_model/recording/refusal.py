# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The error for code that cannot be recorded."""

from __future__ import annotations

import os
import pkgutil
import sys
import traceback
from collections.abc import Iterable
from types import FrameType

import torch

from ...comfy_internals.host import culprit, provenance
from ...errors import TYPE_NAMES, NeedsLocalModel

_PACK = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
_TORCH = os.path.dirname(torch.__file__) + os.sep
_PACKAGES = tuple(os.path.join(_PACK, module.name, "") for module in pkgutil.iter_modules([_PACK]) if module.ispkg)
_OWN_FOLDERS = {_PACK, os.path.dirname(traceback.__file__)}
_FIX = "remove the node that does this, or load the model with ComfyUI's own loader"


class Refused(NeedsLocalModel):
    """Names an operation that the cluster cannot compute, and the line and node that asked for it."""

    # Another pack's node may raise it without passing errors.shown, and the farm reads the name of its type.
    __module__, __qualname__ = "builtins", TYPE_NAMES[True, False]

    def __init__(self, what: str, frames: Iterable[tuple[FrameType, int]] | None = None):
        """frames are searched for the caller, innermost first. None means the current stack."""
        self.what = what
        self.where = _find_caller(traceback.walk_stack(sys._getframe()) if frames is None else frames)
        super().__init__(f"distorch cannot run {what} on the cluster ({self.where}); {_FIX}")


def _find_caller(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Returns the file, line and node of the first frame outside PyTorch, the standard library and this pack."""
    places = [(frame.f_code.co_filename, line) for frame, line in frames if _is_foreign(frame.f_code.co_filename)]
    place = f"{places[0][0]}, line {places[0][1]}" if places else "unknown caller"
    node = culprit.describe([path for path, _ in places])
    return f"{place}, of {node}" if node else place


def _is_foreign(path: str) -> bool:
    is_library = path.startswith((_TORCH, "<frozen")) or provenance.is_standard_file(path)
    path = os.path.abspath(path)
    return not (is_library or path.startswith(_PACKAGES) or os.path.dirname(path) in _OWN_FOLDERS)
