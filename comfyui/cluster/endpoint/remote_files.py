# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers the model files that other PCs have, also while those PCs are off and across restarts of ComfyUI.

The names come from other PCs, so each one is validated, also when it is read from the stored list.
"""

from __future__ import annotations

import re
import threading
import time
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import folder_paths

from ...comfy_internals.host.json_file import JsonFile
from ...prompts import moves
from ..client import Client
from ..cluster import DEMO, FILE_EXTENSIONS, LIST_TIMEOUT, list_files
from . import state as endpoint_state
from .outage import SETTLE_SECONDS

MAX_FILES = 20_000
MAX_HOLDERS = 8  # Of one file.
MAX_NAME_BYTES = 250
MAX_STORED_BYTES = 64 << 20  # It holds a list at all of the limits above.
FILE = JsonFile("distorch-remote-files.json", "the names of other PCs' files", MAX_STORED_BYTES)
MAX_ANSWERS = 4096  # That are watched for changes.
PC_NAME = re.compile(r"[A-Za-z0-9_.-]{1,253}")
FORBIDDEN_CHARACTERS = frozenset('<>:"\\|?*')  # Windows allows none of them in a file's name.
# ComfyUI and ComfyUI-GGUF find the files of some kinds in a second folder.
SECOND_FOLDERS = {"diffusion_models": "unet_gguf", "text_encoders": "clip_gguf", "vae": "vae_approx"}


class Key(NamedTuple):
    folder: str  # The kind of folder, such as "vae".
    name: str  # The path below that folder, with slashes.


Holders = dict[Key, tuple[str, ...]]  # The sorted names of the PCs that have each file.
Row = tuple[Any, Any, Any]  # A folder, a name and the PCs, before they are validated.


def is_safe_name(name: Any, endings: tuple[str, ...] = FILE_EXTENSIONS) -> bool:
    """Returns whether a name is the relative path of a model file, without markup or invisible characters."""
    if not isinstance(name, str) or len(name) > MAX_NAME_BYTES or not name.lower().endswith(endings):
        return False
    if not name.isprintable() and any(unicodedata.category(each).startswith(("C", "Zl", "Zp")) for each in name):
        return False
    has_plain_parts = all(part.strip(". ") for part in name.split("/"))
    return has_plain_parts and FORBIDDEN_CHARACTERS.isdisjoint(name) and len(name.encode()) <= MAX_NAME_BYTES


def _make_holders(rows: Iterable[Row], is_valid: Callable[[Any, Any], bool]) -> Holders:
    """Returns the valid rows of folder, name and PCs. LoRAs are dropped first if there are too many."""
    pcs_by_key: dict[Key, set[str]] = {}
    for folder, name, pcs in rows:
        if is_valid(folder, name) and isinstance(pcs, (list, tuple)):
            if valid := {pc for pc in pcs if isinstance(pc, str) and PC_NAME.fullmatch(pc)}:
                pcs_by_key.setdefault(Key(folder, name), set()).update(valid)
    keys = sorted(pcs_by_key, key=lambda key: (key.folder == moves.LORA_FOLDER, key))
    return {key: tuple(sorted(pcs_by_key[key])[:MAX_HOLDERS]) for key in keys[:MAX_FILES]}


def _is_local(key: Key) -> bool:
    folders = (key.folder, SECOND_FOLDERS.get(key.folder, key.folder))
    return any(folder_paths.get_full_path(folder, key.name) for folder in folders)


class RemoteFiles:
    """One thread calls load and refresh. Any thread may call the other methods, which never ask the cluster."""

    FILE = FILE

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._holders: Holders = {}  # It is replaced, and never changed.
        self._missing_since: dict[tuple[Key, str], float] = {}  # By file and PC.
        self._answers: set[tuple[Key, tuple[str, ...]]] = set()  # Of watch_holders, since the latest change.
        self._change_lock = threading.Lock()

    def _is_valid(self, folder: Any, name: Any) -> bool:
        return folder in moves.FOLDERS and is_safe_name(name) and name != DEMO

    def _read_rows(self, client: Client, others: Sequence[dict[str, Any]]) -> list[Row]:
        """others are the other PCs' nodes."""
        pcs = [node["name"] for node in others]
        return [
            (file.get("folder"), file["name"], [pc for pc in pcs if pc in (file["holders"] or ())])
            for file in list_files(client)
        ]

    def list_names(self, folder: str) -> list[str]:
        """Returns the sorted names in a kind of folder. ComfyUI may have some of these files too."""
        return [key.name for key in self._holders if key.folder == folder]

    def find_holders(self, folder: str, name: str) -> tuple[str, ...]:
        """Returns the PCs that have a file which ComfyUI lacks, or (). The name may have Windows' backslashes."""
        key = Key(folder, name.replace("\\", "/"))
        pcs = self._holders.get(key, ())
        return () if not pcs or _is_local(key) else pcs

    def find_holders_in_any_folder(self, name: str) -> tuple[str, ...]:
        return next(filter(None, (self.find_holders(folder, name) for folder in moves.FOLDERS)), ())

    def watch_holders(self, folder: str, name: str) -> tuple[str, ...]:
        """Returns the result of find_holders. report_changes notices when it becomes outdated."""
        pcs = self.find_holders(folder, name)
        self._answers.add((Key(folder, name), pcs))
        return pcs

    def report_changes(self, on_change: Callable[[], object]) -> None:
        """Calls on_change if a result of watch_holders may be outdated. A concurrent caller waits for that call."""
        with self._change_lock:
            answers = list(self._answers)
            if len(answers) > MAX_ANSWERS or any(self.find_holders(*key) != pcs for key, pcs in answers):
                self._answers = set()
                on_change()

    def load(self) -> None:
        """Reads the stored list. A missing or damaged file is ignored."""
        self._holders = self.FILE.read(lambda content: _make_holders(content["files"], self._is_valid)) or {}

    def refresh(self, client: Client) -> None:
        """Asks the cluster for its files, and stores a changed list. It raises ClusterError."""
        listed = client.get("/v1/nodes", LIST_TIMEOUT)
        rows = self._read_rows(client, [node for node in listed["nodes"] if not endpoint_state.machine.is_local(node)])
        offered = _make_holders(rows, self._is_valid)
        kept = self._keep_unlisted(offered, {node["name"] for node in listed.get("absent") or ()})
        holders = _make_holders([*rows, *kept], self._is_valid) if kept else offered
        if holders != self._holders:
            self._holders = holders
            self.FILE.write({"files": [[*key, pcs] for key, pcs in holders.items()]})

    def _keep_unlisted(self, offered: Holders, absent: set[str]) -> list[tuple[str, str, list[str]]]:
        """Returns the rows of absent PCs. Other rows expire, but an agent that starts has time to list its files."""
        now = self._clock()
        unlisted = [(key, pc) for key, pcs in self._holders.items() for pc in pcs if pc not in offered.get(key, ())]
        previous = self._missing_since
        self._missing_since = {(key, pc): previous.get((key, pc), now) for key, pc in unlisted if pc not in absent}
        expired = {pair for pair, since in self._missing_since.items() if now - since >= SETTLE_SECONDS}
        return [(key.folder, key.name, [pc]) for key, pc in unlisted if (key, pc) not in expired]
