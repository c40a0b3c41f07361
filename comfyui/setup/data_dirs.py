# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds distorch's data directories without running the program."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
from collections.abc import Iterable

from . import marker

USER_DIRS = ("~/.local/share/distorch", "~/Library/Application Support/distorch", "~/AppData/Local/distorch")
MANAGER_STATE = "setup-manager/state.json"


def is_set_up() -> bool:
    """Whether a setup manager has stored a role for this PC. A directory from a configuration file is not found."""
    configured = os.environ.get("DISTORCH_DATA_DIR")
    for folder in [configured] if configured else _list_defaults():
        with contextlib.suppress(OSError, KeyError, TypeError, ValueError):
            return bool(json.loads(pathlib.Path(folder, MANAGER_STATE).read_bytes())["role"])
    return False


def list_hidden_paths(needed: Iterable[str]) -> list[str]:
    """Returns the data directories, whose keys and tokens the child that samples ahead must not read.

    For one that contains a needed folder, it returns the other entries instead.
    """
    folders = [(marker.read() or marker.Marker()).data_dir, os.environ.get("DISTORCH_DATA_DIR"), *_list_defaults()]
    readable = {ancestor for path in map(_resolve, needed) for ancestor in (path, *path.parents)}
    hidden: set[pathlib.Path] = set()
    for folder in map(_resolve, filter(None, folders)):
        with contextlib.suppress(OSError):
            hidden |= set(map(_resolve, folder.iterdir())) - readable if folder in readable else {folder}
    return sorted(map(str, hidden))


def _list_defaults() -> list[str]:
    base = os.environ.get("XDG_DATA_HOME")
    return ([os.path.join(base, "distorch")] if base else []) + [os.path.expanduser(folder) for folder in USER_DIRS]


def _resolve(path: str | pathlib.Path) -> pathlib.Path:
    return pathlib.Path(os.path.realpath(path))
