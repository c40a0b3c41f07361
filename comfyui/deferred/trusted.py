# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which code may be rehearsed. Code of other node packs may count its calls or keep its arguments."""

from __future__ import annotations

import functools
import os
from typing import Any

import comfy.utils

from ..recording import overrides


def is_comfyui_code(function: Any) -> bool:
    """Returns whether a function or method is defined in ComfyUI itself. Another pack's wrapper is not."""
    while getattr(function, "__globals__", None) is vars(overrides) and hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    code = getattr(function, "__code__", None)
    return code is not None and _is_comfyui_file(code.co_filename)


@functools.lru_cache(256)
def _is_comfyui_file(path: str) -> bool:
    root = os.path.dirname(os.path.dirname(os.path.realpath(comfy.utils.__file__)))
    folders = (root, os.path.join(root, "comfy"), os.path.join(root, "comfy_extras"))
    return os.path.dirname(os.path.realpath(path)) in folders
