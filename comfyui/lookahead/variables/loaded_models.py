# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices that a model which a pack keeps in a variable stems from a file that has changed.

Models are not compared, so a child would otherwise keep the old one after ComfyUI has loaded the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

Stamps = dict[str, tuple[int, ...]]  # By path. See outputs/file_stamps.py.


class LoadedModels:
    """The files that nodes have read while they put models into variables."""

    def __init__(self, find_changed: Callable[[Stamps], str]) -> None:
        self._find_changed = find_changed
        self._files: dict[Hashable, Stamps] = {}  # By variable.

    def is_outdated(self, variable: Hashable, has_loaded: bool, has_kept: bool, read: Stamps) -> bool:
        """Call it after each node that has used a variable. read has that node's files.

        has_loaded tells that the variable has got a model, and has_kept that it still has an earlier one. A file that
        the node has read again is compared like any other.
        """
        files = self._files.pop(variable, {})
        files = {path: read.get(path, stamp) for path, stamp in files.items()} if has_kept else {}
        if has_loaded:
            files.update(read)
        if files:
            self._files[variable] = files
        return bool(self._find_changed({path: files[path] for path in files.keys() - read.keys()}))
