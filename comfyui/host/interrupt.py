# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets threads wait for forwards and notice ComfyUI's interrupt at once.

ComfyUI's interrupt is a flag. Polling it often enough for a prompt reaction takes CPU time from an agent on the
same PC, so the function that sets the flag also wakes the waiting threads.
"""

import concurrent.futures
import functools
import threading
from collections.abc import Iterable, Iterator
from typing import Any

import comfy.model_management

from .. import boundary

POLL_SECONDS = 0.1  # for deadlines, and for a flag that was set in another way

_lock = threading.Lock()
_signal: concurrent.futures.Future[None] = concurrent.futures.Future()  # completed and replaced by each wake


def install() -> None:
    """Makes ComfyUI's interrupt_current_processing call wake."""
    if not boundary.is_on(boundary.Feature.INTERRUPT):
        return
    original = comfy.model_management.interrupt_current_processing

    @functools.wraps(original)
    def interrupt(*args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        wake()

    comfy.model_management.interrupt_current_processing = interrupt


def wake() -> None:
    """Makes every loop over until_done run its body again. Call it after setting the flag that the body checks."""
    global _signal
    with _lock:
        signal, _signal = _signal, concurrent.futures.Future()
    signal.set_result(None)


def until_done(futures: Iterable[concurrent.futures.Future[Any]]) -> Iterator[None]:
    """Yields at once, after each wake, and every POLL_SECONDS, until all futures are done.

    Raises the exception of the first future that fails.
    """
    pending = set(futures)
    while pending:
        signal = _signal  # taken before the body checks its flag, so that no wake is missed
        yield
        done, _ = concurrent.futures.wait([*pending, signal], POLL_SECONDS, concurrent.futures.FIRST_COMPLETED)
        for future in done:
            future.result()
        pending -= done
