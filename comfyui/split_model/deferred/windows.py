# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps several context windows of one sampling step in flight.

ComfyUI's handler first runs without a model, which lists the windows. batches.py then sends them ahead.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

from ...comfy_internals import boundary
from ...comfy_internals.host.provenance import is_comfyui_code
from ...errors import shown
from .. import recording
from ..recording.overrides import override_method
from ..sampling import forms, known_code
from . import batches

ARGUMENTS = 6  # of the handler's execute: calc_cond_batch, model, conditions, latent, timestep and options


@functools.cache
def install() -> None:
    """Wraps ComfyUI's handler of context windows. Local models pass through."""
    if boundary.is_on(boundary.Feature.WINDOWS):
        method = "IndexListContextHandler.execute"
        override_method("comfy.context_windows", method, lambda: not recording.is_recording(), _execute)


def _execute(original: Callable, handler: Any, *args: Any, **kwargs: Any) -> Any:
    """Replaces IndexListContextHandler.execute."""
    state = forms.of(args[1]) if len(args) == ARGUMENTS and not kwargs else None
    step = (
        state and _is_plain_handler(original, handler, *args[:3]) and batches.begin(state, args[1], args[2], args[-1])
    )
    return _execute_ahead(step, original, handler, *args) if step else original(handler, *args, **kwargs)


@shown
def _execute_ahead(
    step: batches.Queue, original: Callable, handler: Any, calc: Callable, model: Any, *args: Any
) -> Any:
    options = args[-1]
    try:
        with _without_log(original):
            original(handler, step.add, model, *args)
        later_steps = max(len(options["transformer_options"]["sample_sigmas"]) - 2 - handler._step, 0)
        step.report_demand = lambda ready: step.run.expect(ready, ready * (1 + later_steps), any_class=False)
        return original(handler, functools.partial(step.compute, calc), model, *args)
    finally:
        step.cancel()


def _is_plain_handler(execute: Callable, handler: Any, calc: Callable, model: Any, conds: list[Any]) -> bool:
    """Returns whether only ComfyUI's code would see the handler run twice."""
    if type(handler).__module__ != execute.__module__ or batches.has_entries(handler.callbacks):
        return False
    members = {**vars(type(handler)), **vars(handler), "execute": execute}.values()
    functions = (calc, handler.context_schedule.func, handler.fuse_method.func, *filter(inspect.isfunction, members))
    objects = [handler, *known_code.list_step_objects(model, conds)]  # they cut the conditions to each window
    return all(map(is_comfyui_code, functions)) and not known_code.find_in_calls([execute], objects)


@contextlib.contextmanager
def _without_log(function: Callable) -> Iterator[None]:
    """Drops what this thread logs from a function's file, so that each window appears once in the log."""
    thread, path = threading.get_ident(), function.__code__.co_filename

    def is_shown(record: logging.LogRecord) -> bool:
        return record.thread != thread or record.pathname != path

    logging.getLogger().addFilter(is_shown)
    try:
        yield
    finally:
        logging.getLogger().removeFilter(is_shown)
