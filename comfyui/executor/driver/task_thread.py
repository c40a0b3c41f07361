# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A thread that runs functions in order. Unlike that of a ThreadPoolExecutor, it does not delay ComfyUI's exit."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable

from ...workers.running.guard import logging_errors

log = logging.getLogger("distorch")


class TaskThread:
    def __init__(self, name: str, on_error: Callable[[], object] = lambda: None) -> None:
        self._on_error = on_error
        self._tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit(self, task: Callable[[], None]) -> None:
        """Never blocks."""
        self._tasks.put(task)

    def _run(self) -> None:
        while True:
            try:
                self._tasks.get()()
            except Exception:  # ComfyUI computes every prompt that has no job.
                log.exception("distorch: a task of sampling ahead has failed")
                with logging_errors():
                    self._on_error()
