# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The interface through which the package deferred sends model calls ahead, whichever form the model has.

A model normally sends its forwards and waits for them at once. Inside `scheduling`, it passes a ModelCall to a
scheduler instead. handwritten/call.py and recording/deferral.py have the two implementations.
"""

from __future__ import annotations

import contextlib
import contextvars
import threading
from collections.abc import Callable, Iterator
from typing import Any, Protocol


class ModelCall(Protocol):
    """One call of a model, which consists of one or more forwards."""

    identity: object  # a later call in the same batch may use this call's answer if its identity is bit-identical
    forwards: int
    bytes: int  # of the inputs and outputs. It is 0 before the call is prepared.
    stop: threading.Event | None  # of the thread that made the call. None stands for ComfyUI's interrupt.

    def rehearse(self) -> Any:
        """Prepares the forwards, and returns zeros in place of the result."""

    def announce(self) -> None:
        """Adds the forwards to the next request for a deployment, so that sending them needs no new plan."""

    def send(self) -> None:
        """Starts the forwards, and returns at once."""

    def wait(self, stop: threading.Event | None) -> Any:
        """Returns the result. An error or the waiting thread's stop event cancels the forwards."""

    def cancel(self) -> None:
        """Cancels the forwards that were sent, and returns at once."""


Scheduler = Callable[[ModelCall], Any]  # returns the result that the model's caller gets

_scheduling: contextvars.ContextVar[tuple[object, Scheduler] | None] = contextvars.ContextVar(
    "distorch_scheduling", default=None
)


@contextlib.contextmanager
def scheduling(model: object, scheduler: Scheduler) -> Iterator[None]:
    """Passes this thread's calls of a RemoteModel or a recorded Deployment to a scheduler."""
    token = _scheduling.set((model, scheduler))
    try:
        yield
    finally:
        _scheduling.reset(token)


def find_scheduler(model: object) -> Scheduler | None:
    """Returns None if the model is to compute its call at once."""
    current = _scheduling.get()
    return current[1] if current is not None and current[0] is model else None


def make_thread_initializer() -> Callable[[], object]:
    """Returns a function that gives a new thread this thread's scheduler. That thread must end inside `scheduling`."""
    current = _scheduling.get()
    return lambda: _scheduling.set(current)
