# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs other threads' tasks at moments when ComfyUI's execution thread does not use its GPU's memory.

Dynamic VRAM has no lock. An allocation on another thread could evict a weight that the running step is reading.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

from comfy_execution import progress

log = logging.getLogger("distorch")


class ExecutionThread(progress.ProgressHandler):
    """A task runs at once while that thread waits for the pack. Otherwise it runs there, between steps or when idle."""

    def __init__(self) -> None:
        super().__init__("distorch_tasks")
        self._lock = threading.Lock()  # It is held while a task runs.
        self._tasks: collections.deque[Callable[[], object]] = collections.deque()
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_waiting = True  # ComfyUI may wait for its first prompt without having passed the hook.

    def attach(self) -> None:
        """Takes the calling thread for ComfyUI's execution thread."""
        self._thread = threading.current_thread()
        with contextlib.suppress(RuntimeError):  # An error would end that thread. The smoke test reports the effect.
            self._loop = asyncio.get_running_loop()

    def submit(self, task: Callable[[], object]) -> None:
        """Any thread may call it. Tasks run in order, and must not submit further ones."""
        with self._lock:
            self._tasks.append(task)
            if self._is_waiting:
                self._run_tasks()
            elif self._loop is not None:
                self._loop.call_soon_threadsafe(self.start_handler)

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Surrounds a wait, which may be for a child that needs a task's result. It ignores other threads."""
        if threading.current_thread() is not self._thread:
            yield
            return
        with self._lock:
            self._is_waiting = True
            self._run_tasks()
        try:
            yield
        finally:
            with self._lock:
                self._is_waiting = False

    def start_handler(self, *args: Any, **kwargs: Any) -> None:
        with self.waiting():
            pass

    update_handler = start_handler

    def _run_tasks(self) -> None:
        while self._tasks:
            try:
                self._tasks.popleft()()
            except Exception:  # It would fail ComfyUI's prompt.
                log.exception("distorch: a task for a child process failed")
