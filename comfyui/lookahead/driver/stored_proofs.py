# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores what has been proven about versions of ComfyUI: by guests that have another one, and by the smoke test."""

from __future__ import annotations

import json
import threading
from collections.abc import Container

from ...host.json_file import JsonFile

FILE = JsonFile("distorch-versions.json", "the checks of ComfyUI's versions")
MAX_PROOFS = 1024
MAX_STORED_BYTES = 1 << 20


class Store:
    """Any thread may use it.

    A pair identifies the sources of two ComfyUIs, and a key is a Plan.version_key or lists proven or refused lines.
    For the smoke test, they identify ComfyUI's executor with its adapter, and a step.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._proofs: list[tuple[str, str]] | None = None  # The pairs and keys, the latest last.

    def list_keys(self, pair: str) -> frozenset[str]:
        with self._lock:
            return frozenset(key for known, key in self._load() if known == pair)

    def add(self, pair: str, key: str) -> None:
        with self._lock:
            self._write([*self._load(), (pair, key)][-MAX_PROOFS:])

    def remove(self, pairs: Container[str], keys: Container[str]) -> None:
        with self._lock:
            self._write([(pair, key) for pair, key in self._load() if pair not in pairs or key not in keys])

    def _write(self, proofs: list[tuple[str, str]]) -> None:
        while len(json.dumps(proofs)) > MAX_STORED_BYTES:
            proofs = proofs[1 + len(proofs) // 8 :]
        self._proofs = proofs
        FILE.write({"proofs": proofs})

    def _load(self) -> list[tuple[str, str]]:
        """A missing or damaged file counts as empty."""
        if self._proofs is None:
            self._proofs = FILE.read(lambda content: [(str(pair), str(key)) for pair, key in content["proofs"]]) or []
        return self._proofs
