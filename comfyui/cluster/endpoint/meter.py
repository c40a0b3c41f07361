# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shows the progress of an upload or a download below the running node."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import comfy.model_management

from ...comfy_internals.host import interrupt
from .. import cluster, late
from ..client import Call

log = logging.getLogger("distorch")

SHOW_SECONDS = 0.5  # between updates; a shorter transfer shows nothing

T = TypeVar("T")


class Meter:
    """Counts the bytes of a transfer, as a context manager. One thread uses it at a time.

    It shows text, because ComfyUI's progress bar belongs to the sampler, and updating it clears the interrupt flag.
    """

    def __init__(self, action: str, total: int):
        self.action, self.total, self.done = action, total, 0
        self.skipped = 0  # the part of done that the receiver had already
        self._began = self._updated = time.monotonic()
        self._is_shown = False

    def __enter__(self) -> Meter:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            log.info("distorch: %s in %.1f s", self._describe(), time.monotonic() - self._began)
            late.show("")

    def add(self, size: int) -> None:
        self.done += size
        if (now := time.monotonic()) - self._updated >= SHOW_SECONDS:
            self._updated, self._is_shown = now, True
            late.show(self._describe())

    def skip(self, size: int) -> None:
        """Counts bytes that need no transfer."""
        self.skipped += size
        self.add(size)

    def _describe(self) -> str:
        skipped = f" ({cluster.size(self.skipped)} were there already)" if self.skipped else ""
        return f"{self.action}: {cluster.size(self.done)} of {cluster.size(self.total)}{skipped}"


def run_interruptibly(transfer: Callable[[Call], T]) -> T:
    """Returns the result of a transfer, which runs in another thread. ComfyUI's interrupt cancels it and is raised."""
    call, thread = Call(), ThreadPoolExecutor(1, "distorch-transfer")
    future = thread.submit(transfer, call)
    thread.shutdown(wait=False)
    try:
        for _ in interrupt.until_done([future]):
            comfy.model_management.throw_exception_if_processing_interrupted()
    except BaseException:
        call.cancel()
        raise
    return future.result()
