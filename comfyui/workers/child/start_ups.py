# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the callbacks that packs add to the server's on_startup, because a child's server never starts.

A pack may build its index of model files there. The callbacks run confined, and only when a job needs their pack.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import sqlite3
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import folder_paths
import nodes

from ...comfy_internals.host import provenance
from ..planning import catalog, files
from .launch import discarding_writes

log = logging.getLogger("distorch")

SLICE_SECONDS = 0.05
QUIET_SLICES = 6  # If no task has woken in so many, the remaining ones are periodic, or wait for a client.
MAX_SECONDS = 60.0
MAX_DATABASE_BYTES = 256 << 20
LOG_SUFFIX = "-wal"  # SQLite keeps its latest transactions in this file.


class _WatchedLoop(asyncio.SelectorEventLoop):
    """An event loop that tells whether its tasks are still working."""

    def __init__(self) -> None:
        self._quiet_slices = 0
        self._thread_work: set[asyncio.Future[Any]] = set()
        super().__init__()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        self._quiet_slices = 0
        return super().call_soon(callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        future = super().run_in_executor(executor, func, *args)
        self._thread_work.add(future)
        future.add_done_callback(self._thread_work.discard)
        return future

    def run_until_quiet(self, is_cancelled: Callable[[], bool]) -> None:
        """Returns when all tasks have ended or sleep. Those stay suspended, so nothing periodic runs during jobs."""
        deadline = time.monotonic() + MAX_SECONDS
        while asyncio.all_tasks(self) and not is_cancelled() and time.monotonic() < deadline:
            self.call_later(SLICE_SECONDS, self.stop)
            self.run_forever()
            self._quiet_slices = 0 if self._thread_work else self._quiet_slices + 1
            if self._quiet_slices > QUIET_SLICES:
                return


class StartUps:
    """Only the thread that executes nodes uses it."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._loop = _WatchedLoop()
        self._tasks: set[asyncio.Task[None]] = set()  # A loop keeps only weak references to its tasks.
        self._started: dict[str, list[str]] = {}  # By pack: the LoRA files that existed then.
        self._callbacks: dict[str, list[Callable[[Any], Any]]] = {}  # By pack.
        for callback in app.on_startup:
            file = provenance.find_file(next(provenance.unwrap(callback), callback))
            if pack := catalog.name_pack(catalog.find_pack(file)):
                self._callbacks.setdefault(pack, []).append(callback)

    def run(self, classes: Iterable[str], is_cancelled: Callable[[], bool]) -> None:
        """Starts the packs of some node classes. A pack starts again after the user has added or removed a LoRA."""
        packs = self._callbacks.keys() & set(map(_find_pack, classes)) if self._callbacks else set()
        for pack in sorted(packs):
            loras = list(folder_paths.get_filename_list(files.LORA_FOLDER))
            if self._started.get(pack) == loras:
                continue
            with discarding_writes(PermissionError), _copying_databases():
                task = self._loop.create_task(self._call(pack))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                self._loop.run_until_quiet(is_cancelled)
            if not is_cancelled():
                self._started[pack] = loras

    def forget(self, name: str) -> None:
        """Has the pack of a failed node class start again, because its index may be outdated."""
        self._started.pop(_find_pack(name), None)

    async def _call(self, pack: str) -> None:
        for callback in self._callbacks[pack]:
            try:
                await callback(self._app)
            except Exception as error:  # The pack's nodes may not need what the confinement has denied.
                log.warning("distorch: a start-up callback of %s failed: %r", pack, error)


def _find_pack(name: str) -> str:
    cls = nodes.NODE_CLASS_MAPPINGS.get(name)
    return "" if cls is None else catalog.find_class_pack(cls)


@contextlib.contextmanager
def _copying_databases() -> Iterator[None]:
    """Has SQLite open copies in the scratch folder, because a start-up often writes before it reads its index."""
    original: Any = sqlite3.connect
    folder = tempfile.mkdtemp()  # It stays until the child ends, because a pack may keep its connection.
    copies: dict[str, str] = {}

    def connect(database: Any, *args: Any, **kwargs: Any) -> Any:
        path = _find_database_file(os.fsdecode(database))
        if path not in copies and os.path.isfile(path) and os.path.getsize(path) <= MAX_DATABASE_BYTES:
            copies[path] = shutil.copyfile(path, os.path.join(folder, str(len(copies))))
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(path + LOG_SUFFIX, copies[path] + LOG_SUFFIX)
        return original(copies.get(path, database), *args, **kwargs)

    sqlite3.connect = connect
    try:
        yield
    finally:
        sqlite3.connect = original


def _find_database_file(name: str) -> str:
    is_uri = name.startswith("file:")
    return os.path.abspath(urllib.request.url2pathname(urllib.parse.urlsplit(name).path) if is_uri else name)
