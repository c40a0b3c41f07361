# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers the files in the model folders of the PCs that allow this PC's jobs.

A guest on such a PC can load an *offered file* there, also if distorch's agent cannot read it.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

from ...comfy_internals.host.json_file import JsonFile
from ...errors import ClusterError
from ...prompts.gaps import PICKLE_ENDINGS
from ..client import Client
from ..cluster import FILE_EXTENSIONS, LIST_TIMEOUT
from . import guest, outage
from .remote_files import MAX_STORED_BYTES, Key, RemoteFiles, Row, is_safe_name

log = logging.getLogger("distorch")

FOLDER_NAME = re.compile(r"[a-z0-9_]{1,64}")
MAX_IDS = 4096  # That are remembered.


class OfferedFiles(RemoteFiles):
    """Any thread may also call identify, which asks the cluster."""

    FILE = JsonFile("distorch-offered-files.json", "the names of other PCs' offered files", MAX_STORED_BYTES)

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(clock)
        self._watched_list: object = None  # It is the list in which a plan has not found a file.
        self._ids: dict[tuple[str, Key], str] = {}  # By PC and file.
        self._has_replaced_file = False
        self._ids_lock = threading.Lock()  # It guards the two fields above.

    def _is_valid(self, folder: Any, name: Any) -> bool:
        is_folder = isinstance(folder, str) and FOLDER_NAME.fullmatch(folder) is not None
        return is_folder and is_safe_name(name, (*FILE_EXTENSIONS, *PICKLE_ENDINGS))

    def _read_rows(self, client: Client, others: Sequence[dict[str, Any]]) -> list[Row]:
        """A PC that does not answer keeps its files."""
        rows: list[Row] = []
        for pc in (node["name"] for node in others if node.get("direct_jobs") == "accepted"):
            try:
                rows += [(file["folder"], file["name"], [pc]) for file in guest.list_offered_files(client, pc)]
            except ClusterError as error:
                log.debug("distorch: cannot list the files that %s offers: %s", pc, error)
                if error.code != "old_agent":
                    rows += [(*key, [pc]) for key, pcs in self._holders.items() if pc in pcs]
        return rows

    def list_folders(self) -> set[str]:
        return {key.folder for key in self._holders}

    def list_pcs(self) -> set[str]:
        return {pc for pcs in self._holders.values() for pc in pcs}

    def watch_list(self) -> None:
        """Has report_changes notice the next change of the list."""
        if self._watched_list is None:
            self._watched_list = self._holders

    def report_changes(self, on_change: Callable[[], object]) -> None:
        super().report_changes(on_change)
        with self._change_lock:
            if self._watched_list is not None and self._watched_list is not self._holders:
                self._watched_list = None
                on_change()

    def identify(self, client: Client, pc: str, keys: Collection[Key]) -> dict[Key, str]:
        """Returns the present ids of those files that a PC has. It raises ClusterError."""
        listed = guest.list_offered_files(client, pc, sorted({key.name for key in keys}))
        found = {key: str(file.get("id")) for file in listed if (key := Key(file["folder"], file["name"])) in keys}
        with self._ids_lock:
            if len(self._ids) > MAX_IDS:  # A forgotten id could hide a replacement.
                self._ids = {}
                self._has_replaced_file = True
            for key in keys:
                present = found.get(key, "")
                self._has_replaced_file |= self._ids.get((pc, key), present) != present
                self._ids[pc, key] = present
        return found

    def take_replacement(self) -> bool:
        """Returns whether identify has found another version of a file since the previous call."""
        with self._ids_lock:
            has_replaced_file, self._has_replaced_file = self._has_replaced_file, False
        return has_replaced_file


def require_any_pc(client: Client, pcs: Collection[str], description: str) -> None:
    """Raises an error for which a prompt waits, unless one of some PCs is present and not paused."""
    present = [node for node in client.get("/v1/nodes", LIST_TIMEOUT)["nodes"] if node["name"] in pcs]
    if all(node.get("condition") == outage.PAUSED for node in present):
        raise ClusterError(description, outage.PAUSED if present else "unavailable", {outage.NEEDED_PCS: sorted(pcs)})
