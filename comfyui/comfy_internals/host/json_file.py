# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads and writes the versioned JSON files in ComfyUI's user directory."""

from __future__ import annotations

import dataclasses
import json
import logging
import os
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import folder_paths

from . import migration, private_file
from . import state as host_state

log = logging.getLogger("distorch")

T = TypeVar("T")
# json.loads raises these for a damaged file, and a parser for content of another form.
READ_ERRORS = (ArithmeticError, AttributeError, LookupError, OSError, RecursionError, TypeError, ValueError)


@dataclasses.dataclass(frozen=True)
class JsonFile:
    """A JSON object with the field version. Its methods log a failure, and raise nothing."""

    name: str  # An absolute path replaces the user directory.
    subject: str  # Names the content in warnings, such as "the GPUs' times".
    max_bytes: int = 4 << 20  # A larger file counts as damaged.

    @property
    def path(self) -> str:
        """ComfyUI's user directory can change after the start."""
        return os.path.join(folder_paths.get_user_directory(), self.name)

    def read(self, parse: Callable[[dict[str, Any]], T]) -> T | None:
        """Returns parse's result for the migrated content. It is None for a missing, damaged or later file."""
        try:
            content = migration.merge(os.path.basename(self.name), self._load(), self._read_sibling)
            return None if content is None else parse(content)
        except READ_ERRORS as error:
            text = "distorch: cannot read %s from %s (%r). Restore that file, or distorch replaces it"
            log.warning(text, self.subject, self.path, error)
        return None

    def _load(self) -> dict[str, Any] | None:
        try:
            with open(self.path, "rb") as file:
                return migration.migrate(os.path.basename(self.name), json.loads(file.read(self.max_bytes)))
        except (FileNotFoundError, NotADirectoryError):
            return None

    def _read_sibling(self, name: str, field: str) -> Any:
        sibling = dataclasses.replace(self, name=os.path.join(os.path.dirname(self.path), name))
        return sibling.read(lambda content: content[field])

    def write(self, fields: Mapping[str, Any]) -> bool:
        """Replaces the file atomically. Returns False if it keeps its old content, or if distorch is removed."""
        try:
            with host_state.removal.writing() as is_allowed:
                if is_allowed:
                    private_file.write(self.path, json.dumps({"version": migration.VERSION, **fields}))
        except OSError as error:
            text = "distorch: cannot write %s (%s), so %s last only until ComfyUI ends. Check its folder and the disk"
            log.warning(text, self.path, error, self.subject)
            return False
        return is_allowed
