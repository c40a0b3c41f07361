# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds distorch's data directories, whose keys and tokens the child that samples ahead must not read."""

from __future__ import annotations

import contextlib
import os
import pathlib
from collections.abc import Iterable

from . import marker

USER_DIRS = ("~/.local/share/distorch", "~/Library/Application Support/distorch", "~/AppData/Local/distorch")


def list_hidden_paths(needed: Iterable[str]) -> list[str]:
    """Returns the data directories. For one that contains a needed folder, it returns the other entries instead."""
    folders = [(marker.read() or marker.Marker()).data_dir, os.environ.get("DISTORCH_DATA_DIR"), *map(os.path.expanduser, USER_DIRS)]
    if base := os.environ.get("XDG_DATA_HOME"):
        folders.append(os.path.join(base, "distorch"))
    readable = {ancestor for path in map(_resolve, needed) for ancestor in (path, *path.parents)}
    hidden: set[pathlib.Path] = set()
    for folder in map(_resolve, filter(None, folders)):
        with contextlib.suppress(OSError):
            hidden |= set(map(_resolve, folder.iterdir())) - readable if folder in readable else {folder}
    return sorted(map(str, hidden))


def _resolve(path: str | pathlib.Path) -> pathlib.Path:
    return pathlib.Path(os.path.realpath(path))
