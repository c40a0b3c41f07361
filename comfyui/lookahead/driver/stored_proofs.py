# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores what has been proven about versions of ComfyUI: by guests that have another one, and by the smoke test."""

from __future__ import annotations

import json
import logging
import os
import threading

import folder_paths

from ...host import private_file

log = logging.getLogger("distorch")

FILE = "distorch-versions.json"
MAX_PROOFS = 1024
MAX_STORED_BYTES = 1 << 20


class Store:
    """Any thread may use it.

    A pair identifies the sources of two ComfyUIs, and a key is a Plan.version_key. For the smoke test, they identify
    ComfyUI's executor with its adapter, and a step.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._proofs: list[tuple[str, str]] | None = None  # The pairs and keys, the latest last.

    def list_keys(self, pair: str) -> frozenset[str]:
        with self._lock:
            return frozenset(key for known, key in self._load() if known == pair)

    def add(self, pair: str, key: str) -> None:
        with self._lock:
            self._proofs = [*self._load(), (pair, key)][-MAX_PROOFS:]
            try:
                private_file.write(_find_path(), json.dumps(self._proofs))
            except OSError as error:
                log.warning("distorch: cannot write %s (%s); make its folder writable", _find_path(), error)

    def _load(self) -> list[tuple[str, str]]:
        """A missing or damaged file counts as empty."""
        if self._proofs is None:
            try:
                with open(_find_path(), "rb") as file:
                    self._proofs = [(str(pair), str(key)) for pair, key in json.loads(file.read(MAX_STORED_BYTES))]
            except (OSError, RecursionError, TypeError, ValueError):
                self._proofs = []
        return self._proofs


def _find_path() -> str:
    return os.path.join(folder_paths.get_user_directory(), FILE)
