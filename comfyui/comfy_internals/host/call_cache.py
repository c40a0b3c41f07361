# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The place where sampling ahead sees each call of a model: a sampling, an encoding or a decoding."""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple


class Call(NamedTuple):
    method: str  # Such as "VAE.decode".
    function: Callable[..., Any]
    args: tuple[Any, ...]  # The first one is the method's object.
    kwargs: dict[str, Any]

    def run(self) -> Any:
        return self.function(*self.args, **self.kwargs)


Handler = Callable[[Call], Any]  # Returns the call's result.

_HANDLER: contextvars.ContextVar[Handler | None] = contextvars.ContextVar("distorch_calls", default=None)


@contextlib.contextmanager
def handling(handler: Handler | None) -> Iterator[None]:
    """Passes the model calls of the enclosed code to a handler. Other threads are not affected."""
    token = _HANDLER.set(handler)
    try:
        yield
    finally:
        _HANDLER.reset(token)


def intercept(method: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function whose calls go to the handler. A call inside another one is a part of that call."""

    @functools.wraps(function)
    def call_or_handle(*args: Any, **kwargs: Any) -> Any:
        handler = _HANDLER.get()
        if handler is None:
            return function(*args, **kwargs)
        with handling(None):
            return handler(Call(method, function, args, kwargs))

    return call_or_handle
