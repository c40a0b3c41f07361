# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes the digests of model files, by which a farm keeps different files of one name apart."""

from __future__ import annotations

import concurrent.futures
import contextlib
import hashlib
import os
import threading
from collections.abc import Iterable

import folder_paths

from ..comfy_internals.host.json_file import JsonFile

FILE = JsonFile("distorch-model-digests.json", "the digests of the model files", max_bytes=64 << 20)
CHUNK_BYTES = 8 << 20


def find_files(name: str) -> dict[str, str]:
    """Returns the path that ComfyUI loads for a name, by model folder. A name that leaves its folder has none."""
    parts = name.replace("\\", "/").split("/")
    if any(part in ("", "..") or os.path.splitdrive(part)[0] for part in parts):
        return {}
    found = {}
    for kind, (folders, _) in dict(folder_paths.folder_names_and_paths).items():
        path = next(filter(os.path.isfile, (os.path.join(folder, *parts) for folder in folders)), None)
        if path and kind != "custom_nodes":
            found[kind] = os.path.realpath(path)
    return found


def read_version(path: str) -> list[int]:
    """Returns numbers that change with a file's content, also if a copy keeps the modification time."""
    status = os.stat(path)
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino]


class DigestCache:
    """Reads each version of a file once, in the background, and stores its SHA-256 in the user directory."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[str, list] | None = None  # By path: the version and the digest. None until it is loaded.
        self._readers: dict[str, concurrent.futures.Future[None]] = {}

    def describe(self, names: Iterable[str], timeout: float) -> dict[str, dict[str, str]] | None:
        """Returns the digests by name and folder, or None if a file is still being read after timeout seconds.

        A file that cannot be read is left out, because ComfyUI cannot load it either.
        """
        files = {name: find_files(name) for name in names}
        paths = {path for found in files.values() for path in found.values()}
        readers = {path: self._start_reading(path) for path in paths if not self._look_up(path)}
        if concurrent.futures.wait(readers.values(), timeout).not_done:
            return None
        digests = {path: self._look_up(path) for path in paths if path not in readers or not readers[path].exception()}
        if not all(digests.values()):  # A file has changed while it was read.
            return None
        return {
            name: {kind: digests[path] for kind, path in found.items() if path in digests}
            for name, found in files.items()
        }

    def _look_up(self, path: str) -> str:
        with self._lock:
            *version, digest = self._load().get(path, [""])
        with contextlib.suppress(OSError):
            if version == read_version(path):
                return str(digest)
        return ""

    def _load(self) -> dict[str, list]:
        """Returns the entries. The lock is held."""
        if self._entries is None:
            rows = FILE.read(lambda content: dict(content["files"])) or {}
            self._entries = {path: row for path, row in rows.items() if isinstance(row, list) and row}
        return self._entries

    def _start_reading(self, path: str) -> concurrent.futures.Future[None]:
        with self._lock:
            if path not in self._readers:
                self._readers[path] = concurrent.futures.Future()
                threading.Thread(target=self._read, args=(path,), name="distorch digest", daemon=True).start()
            return self._readers[path]

    def _read(self, path: str) -> None:
        try:
            entry = [*read_version(path), _hash_file(path)]
        except OSError as error:
            with self._lock:
                self._readers.pop(path).set_exception(error)
            return
        with self._lock:
            self._entries = {**self._load(), path: entry}
            FILE.write({"files": self._entries})
            self._readers.pop(path).set_result(None)


def _hash_file(path: str) -> str:
    digest = hashlib.sha256()
    with open(path, "rb", buffering=0) as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()
