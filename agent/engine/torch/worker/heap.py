# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Keeps memory management out of forwards: Python's full garbage collections, and the trimming of the C heap."""

from __future__ import annotations

import ctypes
import gc
import sys
import time
from collections.abc import Callable

IDLE_SECONDS = 30.0
MIN_NEW_MODULES = 50  # the objects of fewer are quick to visit


class Freezer:
    """Excludes imported modules from garbage collection.

    A full collection would visit all objects of PyTorch, and hold the GIL for several hundred milliseconds. PyTorch
    imports much of itself only when the first graph is checked, so freezing once at the start is not enough.
    """

    def __init__(self) -> None:
        gc.freeze()
        self._modules = len(sys.modules)

    def freeze_new_modules(self) -> None:
        if len(sys.modules) >= self._modules + MIN_NEW_MODULES:
            self._modules = len(sys.modules)
            gc.collect()  # Frozen garbage would never be freed, and it may hold tensors.
            gc.freeze()


def trim_heap() -> None:
    """Releases all free pages of glibc's heap. With another C library it does nothing."""
    if sys.platform == "linux" and (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        malloc_trim(ctypes.c_size_t(0))


class Trimmer:
    """Trims the heap once after each period of work. Any thread may call note_work.

    environment.go has glibc keep freed memory, because faulting it in again slows a forward on the CPU.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, trim: Callable[[], None] = trim_heap) -> None:
        self._clock, self._trim = clock, trim
        self._last_work: float | None = None  # None if the heap was trimmed since

    def note_work(self) -> None:
        self._last_work = self._clock()

    def trim_if_idle(self) -> None:
        if self._last_work is not None and self._clock() - self._last_work >= IDLE_SECONDS:
            self._last_work = None
            self._trim()
