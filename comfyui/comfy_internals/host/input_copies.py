# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Deletes the coordinator's copies of input files that no prompt has named for a day.

The coordinator stores a copy as distorch-inputs/HASH/NAME or distorch-inputs-HASH-NAME. It checks its
copies before each prompt, and sends a missing one again. The last use of a copy is the modification time
of its folder HASH, or else the file's access time, because a file's modification time is part of its ETag.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from typing import Any

import folder_paths

from .. import boundary

FOLDER = "distorch-inputs"
DELETED = ".deleted"  # ends the name of a folder that is being deleted
NAMED_COPY = re.compile(FOLDER + r"[/-]([0-9a-f]{16})[/-]")
FLAT_COPY = re.compile(FOLDER + r"-([0-9a-f]{16})-.+", re.DOTALL)
FOLDER_COPY = re.compile(rf"([0-9a-f]{{16}})({re.escape(DELETED)})?")
MAX_AGE_SECONDS = 24 * 3600


def install(server: Any) -> None:
    """Registers on_prompt with ComfyUI's server, if there is one."""
    if server is not None and boundary.is_on(boundary.Feature.INPUT_COPIES):
        server.add_on_prompt_handler(on_prompt)


def on_prompt(request: dict[str, Any]) -> dict[str, Any]:
    """Marks the copies that a prompt names as used, and deletes old ones. Returns the request unchanged.

    Only a prompt that names a copy deletes any. It comes from the coordinator, which then has no other prompt here.
    """
    named = set(NAMED_COPY.findall(json.dumps(request.get("prompt"), default=str)))
    if not named:
        return request
    now = time.time_ns()
    for digest, entry in _list_copies():
        with contextlib.suppress(OSError):  # Windows cannot delete an open file
            stat, is_folder = os.lstat(entry.path), entry.is_dir()
            last_use = stat.st_mtime_ns if is_folder else max(stat.st_atime_ns, stat.st_mtime_ns)
            if digest in named:
                os.utime(entry.path, ns=(now, now if is_folder else stat.st_mtime_ns))
            elif now - last_use > MAX_AGE_SECONDS * 10**9:
                _delete(entry)
    return request


def _list_copies() -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yields the hash and the entry of each copy. Symbolic links are not copies."""
    for root in (
        folder_paths.get_input_directory(),
        folder_paths.get_output_directory(),
        folder_paths.get_temp_directory(),
    ):
        for folder, pattern in ((root, FLAT_COPY), (os.path.join(root, FOLDER), FOLDER_COPY)):
            entries = []
            with contextlib.suppress(OSError):
                entries = list(os.scandir(folder))
            for entry in entries:
                if (match := pattern.fullmatch(entry.name)) and not entry.is_symlink():
                    yield match[1], entry


def _delete(entry: os.DirEntry[str]) -> None:
    """Deletes a copy. A folder is renamed first, so that no node finds only some of its files."""
    if not entry.is_dir():
        os.remove(entry.path)
        return
    renamed = entry.path.removesuffix(DELETED) + DELETED
    os.rename(entry.path, renamed)
    shutil.rmtree(renamed)
