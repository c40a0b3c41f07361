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
from . import state as host_state

POLL_SECONDS = 0.1  # for deadlines, and for a flag that was set in another way


class Signal:
    """Wakes all waiting threads. It is a future, so that a thread can wait for it together with forwards."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.next: concurrent.futures.Future[None] = concurrent.futures.Future()

    def send(self) -> None:
        """Completes and replaces the future."""
        with self._lock:
            sent, self.next = self.next, concurrent.futures.Future()
        sent.set_result(None)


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


def is_requested() -> bool:
    """Returns whether the user has cancelled the running prompt. The request stays for the next check."""
    try:
        comfy.model_management.throw_exception_if_processing_interrupted()
    except comfy.model_management.InterruptProcessingException:
        comfy.model_management.interrupt_current_processing()
        return True
    return False


def wake() -> None:
    """Makes every loop over until_done run its body again. Call it after setting the flag that the body checks."""
    host_state.wake_signal.send()


def until_done(futures: Iterable[concurrent.futures.Future[Any]]) -> Iterator[None]:
    """Yields at once, after each wake, and every POLL_SECONDS, until all futures are done.

    Raises the exception of the first future that fails.
    """
    pending = set(futures)
    while pending:
        signal = host_state.wake_signal.next  # taken before the body checks its flag, so that no wake is missed
        yield
        done, _ = concurrent.futures.wait([*pending, signal], POLL_SECONDS, concurrent.futures.FIRST_COMPLETED)
        for future in done:
            future.result()
        pending -= done
