# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts the forwards of a prompt that several GPUs could divide, while ComfyUI computes it with its own models.

It only reads the arguments of two of ComfyUI's functions. Its wrappers are in no model's options, so no key changes.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any

from comfy.patcher_extension import WrappersMP

from ..comfy_internals.host import provenance
from ..scheduler import events
from ..scheduler.placement import situations
from ..scheduler.queued import Queued
from ..split_model.deferred import batches
from ..split_model.recording.overrides import override
from ..split_model.sampling import batching, rows
from .driver.dispatcher import Dispatcher

log = logging.getLogger("distorch")

_COUNTER: contextvars.ContextVar[Counter | None] = contextvars.ContextVar("distorch_counter", default=None)


class Counter:
    """Counts one prompt. Only ComfyUI's execution thread uses it."""

    def __init__(self, is_on: bool = True) -> None:
        if is_on:
            _install()
        self._is_on = is_on
        self._forwards: collections.Counter[int] = collections.Counter()  # By the number that ran side by side.
        self._conditions: collections.Counter[int] = collections.Counter()  # By the number in their step.
        self._windows: list[int] = []  # The forwards of each context window of the running step.

    @classmethod
    def begin(cls, dispatcher: Dispatcher, item: Queued) -> Counter:
        """Returns a counter that is on only for the route Automatic, which alone needs the count."""
        return cls(dispatcher.query(lambda state: situations.is_automatic(state, item)))

    def report(self, dispatcher: Dispatcher) -> None:
        if forwards := self.forwards_per_step:
            log.debug("distorch: this prompt has made %d forwards per step", forwards)
            dispatcher.post(events.ForwardsCounted(forwards, _find_most_common(self._conditions)))

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Surrounds a node."""
        token = _COUNTER.set(self if self._is_on else None)
        try:
            yield
        finally:
            _COUNTER.reset(token)

    @property
    def forwards_per_step(self) -> int:
        """It is 0 if no sampler has run. If the steps differ, it describes those with most of the forwards."""
        return _find_most_common(self._forwards)

    def count_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._windows = []
        result = original(*args, **kwargs)
        with _ignoring_errors():
            options = kwargs["model_options"] if "model_options" in kwargs else args[4]
            for width in [sum(self._windows)] if _may_overlap_windows(options) else self._windows:
                self._forwards += {width: width}
            count = sum(map(bool, kwargs["conds"] if "conds" in kwargs else args[1]))
            self._conditions += {count: count}
        return result

    def count_window(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """A step without context windows counts as one window."""
        with _ignoring_errors():
            self._windows.append(_count_forwards(*args, **kwargs))
        return original(*args, **kwargs)


def _find_most_common(counts: collections.Counter[int]) -> int:
    return counts.most_common(1)[0][0] if counts else 0


@contextlib.contextmanager
def _ignoring_errors() -> Iterator[None]:
    """Another pack may pass any arguments. That must not fail its node."""
    try:
        yield
    except Exception as error:
        log.debug("distorch: cannot count the forwards of a call: %r", error)


def _count_forwards(model: Any, conds: list[Any], x_in: Any, timestep: Any, model_options: batching.Options) -> int:
    """Follows sampling/batching.py. A patch inside the model keeps all rows in one recorded forward."""
    inner = model_options.get("transformer_options") or {}
    if batching.has_patches({"transformer_options": {**inner, "wrappers": {}}}):
        return 1
    images: int = x_in.shape[0] if rows.are_independent(conds) else 1
    return images * sum(map(bool, conds))


def _may_overlap_windows(options: batching.Options) -> bool:
    """Follows deferred/windows.py, which rehearses only ComfyUI's own handler, and only without other wrappers."""
    handler: Any = options.get("context_handler")
    if handler is None or not provenance.is_comfyui_code(handler.execute) or batches.has_entries(handler.callbacks):
        return False
    wrappers = options["transformer_options"].get("wrappers") or {}
    functions = (function for listed in wrappers.get(WrappersMP.CALC_COND_BATCH, {}).values() for function in listed)
    # The automatic check wraps only ComfyUI's own model.
    return all(provenance.find_origin(getattr(each, "__func__", each)) == provenance.DISTORCH for each in functions)


def _is_counting() -> bool:
    return _COUNTER.get() is not None


def _call_counter(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return method(_COUNTER.get(), *args, **kwargs)


@functools.cache
def _install() -> None:
    for name, method in (("calc_cond_batch", Counter.count_step), ("_calc_cond_batch_outer", Counter.count_window)):
        override("comfy.samplers", name, _is_counting, functools.partial(_call_counter, method))
