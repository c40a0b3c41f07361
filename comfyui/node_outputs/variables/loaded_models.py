# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices that a model which a pack keeps in a variable stems from a file that has changed.

Models are not compared, so a child would otherwise keep the old one after ComfyUI has loaded the new one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable, Iterable
from typing import Any

from ...comfy_internals.host.file_stamps import MODEL_FILE, Stamps

MAX_NAME_CHARACTERS = 1024


def name_file(path: str) -> str:
    """Returns a file's name without its folders and its endings, which a node's input may omit."""
    return path.replace("\\", "/").rpartition("/")[2].partition(".")[0].lower()


def list_names(inputs: Iterable[Any]) -> set[str]:
    """Returns name_file for each of a node's values that may name a file."""
    return {name_file(each) for each in inputs if type(each) is str and len(each) <= MAX_NAME_CHARACTERS} - {""}


class LoadedModels:
    """The files that nodes have read while they put models into variables."""

    def __init__(self, find_changed: Callable[[Stamps], str]) -> None:
        self._find_changed = find_changed
        self._files: dict[Hashable, Stamps] = {}  # By variable.

    def is_outdated(self, variable: Hashable, has_loaded: bool, has_kept: bool, read: Stamps) -> bool:
        """Call it after each node that has used a variable. read has that node's files.

        has_loaded tells that the variable has got a model, and has_kept that it still has an earlier one. A file that
        the node has read again is compared like any other, except a model's, for which it may only have looked.
        """
        read = read if has_loaded else _omit_models(read)
        files = self._files.pop(variable, {})
        files = {path: read.get(path, stamp) for path, stamp in files.items()} if has_kept else {}
        if has_loaded:
            files.update(read)
        if files:
            self._files[variable] = files
        return bool(self._find_changed({path: files[path] for path in files.keys() - read.keys()}))

    def list_files(self, variable: Hashable, has_loaded: bool, read: Stamps) -> list[str]:
        """Returns the regular files from which a variable's models may stem. Call it after is_outdated."""
        read_again = {} if has_loaded else _omit_models(read)
        return [path for path in self._files.get(variable, ()) if path not in read_again and os.path.isfile(path)]


def _omit_models(read: Stamps) -> Stamps:
    return {path: stamp for path, stamp in read.items() if not MODEL_FILE.fullmatch(os.path.basename(path))}
