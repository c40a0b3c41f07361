# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The only code that knows how ComfyUI's executor begins, interleaves, cancels and ends prompts.

Since ComfyUI 0.48, each prompt is a task on the execution thread's event loop. With --max-concurrent-workflows, several
are in flight, but only one runs nodes at a time: another one takes over while it waits for an asynchronous node. The
adapter turns that into one *active* follower, and suspends the others.

A follower may interrupt its prompt for a restart. The adapter then calls the executor again, and joins both runs, so
that clients and the history see one.

ComfyUI's public callbacks cannot replace these hooks. on_prompt_start has no prompt, and on_prompt_end has no status.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Protocol

import comfy.model_management
import execution
import torch
from comfy_execution import progress
from comfy_execution.utils import current_prompt_id

from ...comfy_internals.host import interrupt as interruption
from ...prompts.graph import Prompt
from .execution_thread import ExecutionThread
from .guard import logging_errors

Message = tuple[str, dict[str, Any]]  # An event of the executor, and its data.
OPENING_EVENTS = ("execution_start", "execution_cached")  # Clients get only those of a prompt's first run.


@dataclasses.dataclass(eq=False)
class Execution:
    """One call of the executor. The adapter sets the last four fields before it leaves a follower's context."""

    executor: Any
    prompt: Prompt
    id: str
    extra_data: dict[str, Any]
    outputs: Sequence[str]
    is_restarting: bool = False  # The first run has ended, and the second one follows at once.
    is_success: bool = False
    history: dict[str, Any] = dataclasses.field(default_factory=dict)  # The prompt's entry, which may be extended.
    pending: dict[str, list[Any]] = dataclasses.field(default_factory=dict)  # By node: the tasks that the run has left.


class Follower(Protocol):
    """The pack's state for one prompt. Its methods run in that prompt's context, where the caches have its keys."""

    @property
    def wants_restart(self) -> bool:
        """Whether it has interrupted the prompt's first run itself."""

    def suspend(self) -> None: ...

    def resume(self) -> None: ...

    def pass_message(self, event: str, data: Any, send: Callable[[Any], None]) -> None:
        """Calls send once, with the data that clients get."""


Follow = Callable[[Execution], contextlib.AbstractContextManager[Follower]]


class _Flight(progress.ProgressHandler):
    """A prompt in flight."""

    def __init__(self, call: Execution, activate: Callable[[_Flight], None]) -> None:
        super().__init__("distorch-flight")
        self.call = call
        self.follower: Follower | None = None  # It is None while the pack begins the prompt, unknown to ComfyUI.
        self.is_cancelled = False
        self.has_restarted = False
        self.has_run_node = False  # In the present run.
        self.finished: set[str] | None = None  # The nodes of its first run, once the follower has interrupted that.
        self.context: contextvars.Context
        self._activate = activate

    def start_handler(self, node_id: str, state: Any, prompt_id: str) -> None:
        self._activate(self)
        if self.is_cancelled and not self.has_run_node:  # Any earlier, another prompt's API node could take the flag.
            comfy.model_management.interrupt_current_processing()
        self.has_run_node = True


# The prompt of the calling task. It is None in a prompt that a node runs with an executor of its own.
_own_flight: contextvars.ContextVar[_Flight | None] = contextvars.ContextVar("distorch_flight", default=None)


class Adapter:
    """Only ComfyUI's execution thread uses it, except for cancelling."""

    def __init__(self, follow: Follow) -> None:
        """follow returns a context that surrounds one run of a prompt. Entering it may wait for another GPU."""
        self._follow = follow
        self._lock = threading.Lock()  # It guards the list, and each flight's follower and is_cancelled.
        self._flights: list[_Flight] = []  # The oldest first.
        self._active: _Flight | None = None

    @property
    def is_in_active_prompt(self) -> bool:
        return self._active is not None and _own_flight.get() is self._active

    def list_ids(self) -> set[str]:
        return {flight.call.id for flight in self._flights}

    def install(self, queue: Any, thread: ExecutionThread) -> None:
        """queue is ComfyUI's PromptQueue."""
        executor = execution.PromptExecutor
        execute = executor.execute_async
        add_message = executor.add_message
        interrupt = executor.interrupt
        get = queue.get

        @functools.wraps(execute)
        async def execute_and_follow(
            executor: Any,
            prompt: Prompt,
            prompt_id: str,
            extra_data: dict[str, Any] | None = None,
            execute_outputs: Sequence[str] = (),
            *args: Any,
            **kwargs: Any,
        ) -> Any:
            call = Execution(executor, prompt, prompt_id, {} if extra_data is None else extra_data, execute_outputs)

            def run(outputs: Sequence[str]) -> Awaitable[Any]:
                return execute(executor, prompt, prompt_id, call.extra_data, outputs, *args, **kwargs)

            if any(flight.call.executor is not executor for flight in self._flights):  # A node runs its own prompt.
                with _entering(None):
                    return await run(execute_outputs)
            with self._flying(call) as flight:
                first = await self._run(flight, run, execute_outputs)
                if not call.is_restarting:
                    return first
                flight.has_restarted = True
                second = await self._run(flight, run, _list_unfinished_outputs(flight, first))
            with logging_errors():
                _join_runs(first, second)
            return second

        @functools.wraps(add_message)
        def pass_message(executor: Any, run: Any, event: str, data: Any, *args: Any, **kwargs: Any) -> None:
            def send(shown: Any) -> None:
                add_message(executor, run, event, shown, *args, **kwargs)

            if (flight := _own_flight.get()) is None or flight.follower is None:
                send(data)
                return
            self._activate(flight)
            if event == "execution_start":  # The prompt has its turn, and a progress registry.
                progress.add_progress_handler(flight)
                progress.add_progress_handler(thread)
            if event == "execution_interrupted" and flight.follower.wants_restart and not self._is_cancelled(flight):
                flight.finished = set(data["executed"])
                return
            is_repeated = flight.has_restarted and event in OPENING_EVENTS
            flight.follower.pass_message(event, data, (lambda _: None) if is_repeated else send)

        @functools.wraps(interrupt)
        def interrupt_known_or_not(executor: Any, prompt_id: str | None = None) -> None:
            self._cancel(executor, prompt_id)
            interrupt(executor, prompt_id)

        def get_and_run_tasks(*args: Any, **kwargs: Any) -> Any:
            thread.attach()
            with thread.waiting():
                return get(*args, **kwargs)

        executor.execute_async = execute_and_follow  # type: ignore[method-assign, assignment]
        executor.add_message = pass_message  # type: ignore[method-assign, assignment]
        executor.interrupt = interrupt_known_or_not  # type: ignore[method-assign, assignment]
        queue.get = get_and_run_tasks

    def _cancel(self, executor: Any, prompt_id: str | None) -> None:
        """Runs on the server's thread. ComfyUI ignores Cancel for a prompt that the pack is still beginning.

        No other prompt runs a node meanwhile, and each restores its own interrupt flag at its next turn.
        """
        with self._lock:
            for flight in self._flights:
                if flight.call.executor is executor and prompt_id in (None, flight.call.id):
                    flight.is_cancelled = True
                    if flight.follower is None:
                        comfy.model_management.interrupt_current_processing()

    def _is_cancelled(self, flight: _Flight) -> bool:
        """The flight must have the turn. Another pack may set the interrupt flag directly."""
        with self._lock:
            return flight.is_cancelled or interruption.is_requested()

    async def _run(self, flight: _Flight, run: Callable[..., Awaitable[Any]], outputs: Sequence[str]) -> Any:
        """Calls the executor once, with a new follower. Returns ComfyUI's PromptRun."""
        call = flight.call
        with self._lock:
            flight.follower = None
            flight.has_run_node = False
            comfy.model_management.interrupt_current_processing(flight.is_cancelled)  # Another prompt may have left it.
        with self._follow(call) as follower:
            with self._lock:
                flight.follower = follower
                comfy.model_management.interrupt_current_processing(False)
            call.is_restarting = False
            try:
                result = await run(outputs)
                call.is_restarting = flight.finished is not None and not flight.has_restarted
                with logging_errors():
                    call.is_success = result.success
                    call.history = result.history_result
                    call.pending = result.pending_async_nodes
            finally:
                self._activate(flight)
        return result

    @contextlib.contextmanager
    def _flying(self, call: Execution) -> Iterator[_Flight]:
        flight = _Flight(call, self._activate)
        self._activate(None)
        with self._lock:
            self._flights.append(flight)
        self._active = flight
        try:
            with _entering(flight):
                current_prompt_id.set(call.id)
                flight.context = contextvars.copy_context()
                yield flight
        finally:
            self._active = None
            with self._lock:
                self._flights.remove(flight)
            self._activate(next(iter(self._flights), None))

    def _activate(self, flight: _Flight | None) -> None:
        previous = self._active
        if flight is previous:
            return
        self._active = flight
        if previous is not None and previous.follower is not None:
            with logging_errors():
                previous.context.run(previous.follower.suspend)
        if flight is not None and flight.follower is not None:
            with logging_errors():
                flight.context.run(flight.follower.resume)


def _list_unfinished_outputs(flight: _Flight, first: Any) -> list[str]:
    """ComfyUI would send the images of a finished or cached output node again."""
    cached = dict(first.status_messages).get("execution_cached", {}).get("nodes", ())
    shown = first.history_result.get("outputs", {})
    finished = {*(flight.finished or ()), *(node for node in cached if node in shown)}
    return [node for node in flight.call.outputs if node not in finished]


def _join_runs(first: Any, second: Any) -> None:
    """Adds the messages and the outputs of a prompt's first run to the result of its second one."""
    second.status_messages[:0] = first.status_messages
    for name in first.history_result.keys() & {"outputs", "meta"}:
        second.history_result[name] = {**first.history_result[name], **second.history_result.get(name, {})}


@contextlib.contextmanager
def _entering(flight: _Flight | None) -> Iterator[None]:
    token = _own_flight.set(flight)
    try:
        yield
    finally:
        _own_flight.reset(token)


def evict(executor: Any, keeps_output: Callable[[Any], bool], keeps_instance: Callable[[Any], bool]) -> None:
    """Removes outputs and node objects from the caches. keeps_output gets a key, and keeps_instance an object.

    Prompts in flight keep their keys, and the outputs that they still use.
    """
    for cache in _list_with_subcaches(executor.caches.outputs):
        cache.cache = {key: cache.cache[key] for key in cache.cache if keeps_output(key)}
    for cache in _list_with_subcaches(executor.caches.objects):
        cache.cache = {key: cache.cache[key] for key in cache.cache if keeps_instance(cache.cache[key])}


def _list_with_subcaches(root: Any) -> list[Any]:
    caches = [root]
    for cache in caches:
        caches += cache.subcaches.values()
    return caches


@contextlib.contextmanager
def borrowing(executor: Any) -> Iterator[None]:
    """Gives an idle executor empty caches for a moment, so that a prompt evicts nothing of the user's."""
    caches = executor.caches
    executor.reset()
    try:
        yield
    finally:
        executor.caches = caches


def enqueue_if_idle(queue: Any, prompt: Prompt, prompt_id: str, outputs: Sequence[str]) -> bool:
    """Queues a prompt that runs next, unless ComfyUI has other work. No client gets its messages."""
    with queue.mutex:
        if queue.queue or queue.currently_running:
            return False
        extra_data = {"client_id": prompt_id, "create_time": int(time.time() * 1000)}  # The page requires the time.
        queue.put((-(1 << 62), prompt_id, prompt, extra_data, list(outputs), {}))
        return True


def is_queued_or_running(queue: Any, prompt_id: str) -> bool:
    with queue.mutex:
        return any(entry[1] == prompt_id for entry in (*queue.queue, *queue.currently_running.values()))


def cancel(queue: Any, prompt_id: str) -> None:
    """Does what the page's Cancel does."""
    queue.delete_queue_item(lambda entry: entry[1] == prompt_id)
    queue.interrupt_if_running(prompt_id)


def take_messages(queue: Any, prompt_id: str) -> list[Message] | None:
    """Removes a prompt from the history, and returns its messages. Returns None if it is not there."""
    with queue.mutex:
        entry = queue.history.pop(prompt_id, None)
    return None if entry is None else list(entry["status"]["messages"])


def create_executor(server: Any) -> Any:
    """Returns an executor for a child. Its cache keeps only the outputs of the latest job."""
    return execution.PromptExecutor(server, execution.CacheType.CLASSIC, {"lru": 0, "ram": 0, "ram_inactive": 0})


def execute(call: Execution) -> list[Message]:
    """Runs a prompt in a child as ComfyUI's worker does. The calling thread can then read its outputs in the cache."""
    current_prompt_id.set(call.id)
    with torch.inference_mode():
        run = asyncio.run(call.executor.execute_async(call.prompt, call.id, call.extra_data, call.outputs))
    return list(run.status_messages)
