# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects the dispatcher to ComfyUI's executor and queue. An error in here never fails a prompt."""

from __future__ import annotations

import contextlib
import functools
import logging
import weakref
from collections.abc import Iterator
from typing import Any

import execution

from . import machines, settings
from .dispatcher import Dispatcher
from .turn import Turn

log = logging.getLogger("distorch")

NO_CACHE = "queued prompts are not sampled ahead: ComfyUI runs with --cache-none, so it cannot take their results"


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        log.exception("distorch: sampling ahead failed; ComfyUI computes the prompt itself")


class Hooks:
    """Only ComfyUI's execution thread uses its methods."""

    def __init__(self, server: Any) -> None:
        self.dispatcher = Dispatcher(server.prompt_queue)
        self._server = server
        self._turn: Turn | None = None
        self._executor: Any = None  # of the running prompt; a node may run another one inside it
        self._cache: Any = lambda: None  # a weak reference; ComfyUI replaces it when the user frees memory

    def install(self) -> None:
        executor, queue_updated = execution.PromptExecutor, self._server.queue_updated
        execute, add_message = executor.execute, executor.add_message

        @functools.wraps(execute)
        def execute_with_turn(executor: Any, *args: Any, **kwargs: Any) -> Any:
            with self._running(executor, args, kwargs) if self._executor is None else contextlib.nullcontext():
                return execute(executor, *args, **kwargs)

        @functools.wraps(add_message)
        def add_message_and_begin(executor: Any, event: str, *args: Any, **kwargs: Any) -> None:
            add_message(executor, event, *args, **kwargs)
            # ComfyUI sends this event after it has computed the cache keys, and before it orders the nodes.
            if event == "execution_cached" and executor is self._executor and self._turn is not None:
                with _logging_errors():
                    self._turn.begin()

        def queue_updated_and_wake() -> None:
            queue_updated()
            self.dispatcher.wake()

        executor.execute, executor.add_message = execute_with_turn, add_message_and_begin  # type: ignore[method-assign, assignment]
        self._server.queue_updated = queue_updated_and_wake

    @contextlib.contextmanager
    def _running(self, executor: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[None]:
        self._executor, running = executor, None
        with _logging_errors():
            if executor.cache_type == execution.CacheType.NONE:
                self.dispatcher.report_unsupported(NO_CACHE)
            else:
                if executor.caches.outputs is not self._cache():
                    self._cache = weakref.ref(executor.caches.outputs)
                    self.dispatcher.reset()
                running = self.dispatcher.begin(*args, **kwargs)
                if running.item.plan.models and settings.is_enabled():
                    self._turn = Turn(self.dispatcher, running, executor)
        try:
            yield
        finally:
            self._turn = self._executor = None
            if running is not None:
                self.dispatcher.end(running, executor.success)
                with _logging_errors():
                    if not running.item.plan.is_empty:
                        self.dispatcher.set_parts(machines.find_parts(running.item.plan.child_prompt, executor.caches.outputs))
