# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the prompts that outlast a removal of distorch from writing the pack's files again."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator


class Removal:
    """Any thread may use it. Its lock keeps a write that has begun from ending after the files are deleted."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lasts: Callable[[], bool] = lambda: False

    def begin(self, lasts: Callable[[], bool]) -> None:
        """Call it before the files are deleted. lasts returns False once distorch is in use again."""
        with self._lock:
            self._lasts = lasts

    @contextlib.contextmanager
    def writing(self) -> Iterator[bool]:
        """Surrounds the write of a file, and yields whether it is allowed."""
        with self._lock:
            yield not self._lasts()
