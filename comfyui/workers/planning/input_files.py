# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Identifies the images and videos that a node reads from ComfyUI's folders, by their content."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import stat

import folder_paths

from ...prompts import graph

MAX_HASHED_BYTES = 16 << 20  # A longer file is known by its beginning and its size.
MAX_NAME_CHARACTERS = 1000
FOLDERS = ("input", "output", "temp")  # A name can end in one of these, as in "mask.png [temp]".


def digest(node: graph.Node) -> str:
    """Returns "" if a node names no such file."""
    names = (value for value in node["inputs"].values() if isinstance(value, str) and len(value) < MAX_NAME_CHARACTERS)
    return " ".join(sorted(filter(None, map(_digest_name, names))))


def _digest_name(name: str) -> str:
    folder = next((folder for folder in FOLDERS if name.endswith(f" [{folder}]")), FOLDERS[0])
    # Joining drops a drive or a network path, so a prompt cannot make this process contact another host.
    relative = os.path.splitdrive(name.removesuffix(f" [{folder}]"))[1].lstrip("/\\")
    path = os.path.join(getattr(folder_paths, f"get_{folder}_directory")(), relative)
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        if stat.S_ISREG(status.st_mode):
            return _hash_file(path, status.st_size, status.st_mtime_ns)
    return ""


@functools.lru_cache(maxsize=256)
def _hash_file(path: str, size: int, _modified: int) -> str:
    with open(path, "rb") as file:
        return f"{size}:{hashlib.sha256(file.read(MAX_HASHED_BYTES)).hexdigest()}"
