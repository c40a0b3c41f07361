# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells whether the files that a child's node has read are still the same."""

from __future__ import annotations

import os
import re
import stat

Stamps = dict[str, tuple[int, ...]]  # By path.

MODEL_FILE = re.compile(r"[^\n\0]{1,250}\.(safetensors|sft|gguf|ckpt|pt2?|pth|bin|pkl|onnx)", re.IGNORECASE)
EXISTENCE_ENDING = os.sep + os.curdir


def name_existence(folder: str) -> str:
    """Returns a path whose stamp depends only on the existence of a folder, and not on its entries."""
    return folder + EXISTENCE_ENDING


def stamp(path: str) -> tuple[int, ...]:
    """Returns the size, times and inode of a file or a folder, and otherwise ()."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return ()
    if path.endswith(EXISTENCE_ENDING):
        return (stat.S_IFMT(status.st_mode),)
    is_stored = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)
    return (status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino) if is_stored else ()


def find_changed(stamps: Stamps) -> str:
    """Returns the path of a file that has changed, appeared or disappeared, or ""."""
    return next((path for path, known in stamps.items() if stamp(path) != known), "").removesuffix(EXISTENCE_ENDING)
