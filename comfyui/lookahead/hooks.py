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

from ..checking import state as checking_state
from ..checking import status
from ..checking.capture import Observer
from ..checking.workflow_turn import CheckTurn
from ..forwards import state as forwards_state
from ..prompts import graph
from ..prompts.plan import Mode
from . import cache_keys, local, queued, user_prompt
from .dispatcher import Dispatcher
from .loaded_files import LoadedFiles
from .queued import Queued, Running
from .substituter import Substituter
from .turn import Turn

log = logging.getLogger("distorch")

NO_CACHE = "queued prompts are not sampled ahead: ComfyUI runs with --cache-none, so it would load each model for each prompt"
NODE_LISTS = ("nodes", "executed", "current_outputs")  # the fields of the executor's messages that list node ids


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
        self._server, self._substituter = server, Substituter()
        self._turn: Turn | None = None
        self._observer = Observer(self.dispatcher.checker)
        self._helpers: set[str] = set()  # the other PCs whose results ComfyUI's cache may hold
        self._loaded = LoadedFiles()
        self._prompt: graph.Prompt = {}  # that ComfyUI runs
        self._executor: Any = None  # of the running prompt; a node may run another one inside it
        self._depth = 0  # of such executors
        self._cache: Any = lambda: None  # a weak reference; ComfyUI replaces it when the user frees memory

    def install(self) -> None:
        executor, queue_updated = execution.PromptExecutor, self._server.queue_updated
        execute, add_message, get_output_data = executor.execute, executor.add_message, execution.get_output_data

        @functools.wraps(execute)
        def execute_with_turn(executor: Any, prompt: graph.Prompt, *args: Any, **kwargs: Any) -> Any:
            with self._nesting(prompt) if self._executor else self._running(executor, prompt, args, kwargs) as executed:
                return execute(executor, executed, *args, **kwargs)

        @functools.wraps(add_message)
        def add_message_and_begin(executor: Any, event: str, data: Any, *args: Any, **kwargs: Any) -> None:
            if event == "execution_success" and isinstance(self._turn, CheckTurn) and not self._depth:
                self._turn.repeat()
            add_message(executor, event, self._hide_copies(data), *args, **kwargs)
            if event == "execution_cached" and self._turn is not None and not self._depth:
                with _logging_errors():
                    self._turn.begin()

        @functools.wraps(get_output_data)
        async def get_output_data_in_turn(prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any) -> Any:
            is_announced = False  # to the hooks of other packs

            def call(instance: Any, inputs: Any, is_nested: bool = False, **own: Any) -> Any:
                nonlocal is_announced
                if is_nested:
                    return get_output_data(local.NO_PROMPT, unique_id, instance, inputs, **own)
                is_announced = True
                return get_output_data(prompt_id, self._find_source(unique_id), instance, inputs, *args, **kwargs)

            with _logging_errors():
                self._loaded.record(self._find_node(unique_id), input_data_all)
            if self._turn is None or self._turn.is_evaluating or self._depth:
                return await call(obj, input_data_all)
            with self._observer.observing(self._turn.running, self._executor.caches.outputs, unique_id, input_data_all):
                result = await self._turn.run_node(unique_id, call, obj, input_data_all)
            if not is_announced:
                await user_prompt.announce(call, obj, input_data_all, result[0])
            self._observer.note_outputs(input_data_all, result[0])
            return result

        def queue_updated_and_wake() -> None:
            queue_updated()
            self.dispatcher.wake()

        async def start_planning(_: Any) -> None:
            self.dispatcher.start()

        if not self._server.app.frozen:  # it is if this pack is reloaded while ComfyUI runs
            self._server.app.on_startup.append(start_planning)
        status.serve(self._server, self.dispatcher.checker.act)
        user_prompt.install()
        cache_keys.install(lambda *args: self._substituter.served.choose_key(*args))
        executor.execute, executor.add_message = execute_with_turn, add_message_and_begin  # type: ignore[method-assign, assignment]
        execution.get_output_data, self._server.queue_updated = get_output_data_in_turn, queue_updated_and_wake

    def _find_source(self, node: str) -> str:
        """Returns a node's id in the user's prompt. It differs for a copy with ComfyUI's loaders."""
        if not isinstance(self._prompt, graph.Rewritten) or self._depth:
            return node
        return self._prompt.keyed_as.get(node, node)

    def _find_node(self, node: str) -> graph.Node | None:
        """Returns a node of the running prompt as the user has made it."""
        return None if self._turn is None else self._turn.running.item.prompt.get(self._find_source(node))

    def _follow_cache(self, executor: Any) -> None:
        """Forgets all that is known about ComfyUI's cache, if that has been emptied."""
        if executor.caches.outputs is not self._cache():
            self._cache, self._substituter = weakref.ref(executor.caches.outputs), Substituter()
            self._loaded = LoadedFiles()
            self.dispatcher.reset()

    def _reload_replaced_files(self, executor: Any, item: Queued) -> bool:
        """Empties ComfyUI's cache if it may hold other weights than another PC would load.

        Returns False if a file cannot be loaded now, so that the prompt must stay in ComfyUI.
        """
        if not item.plan.moves or not item.plan.targets:
            return True
        changes = self._loaded.find_changes({node: item.prompt[node] for node in item.plan.digests})
        if changes.replaced and not changes.unreadable:
            executor.reset()
            self._follow_cache(executor)
        if note := changes.describe():
            self.dispatcher.report(note)
        return not changes.unreadable

    def _note_helpers(self, running: Running) -> None:
        if running.item.plan.mode is Mode.SHARED:
            self._helpers.update(self.dispatcher.apply_exclusions().others)
        if (replay := running.replay) is not None:
            self._helpers.add(replay.job.machine.partition("/")[0] if replay.job else replay.machine)

    def _evict_excluded(self, executor: Any) -> None:
        """Empties ComfyUI's cache if an excluded PC has contributed to it, because any later node may hold a wrong result."""
        if found := self._helpers.intersection(self.dispatcher.apply_exclusions().excluded):
            log.info("distorch: ComfyUI's cache is emptied, because it may hold results of %s", ", ".join(sorted(found)))
            executor.reset()
            self._helpers.clear()

    def _hide_copies(self, data: Any) -> Any:
        """Returns a message without the nodes that the user's prompt lacks."""
        if not isinstance(self._prompt, graph.Rewritten) or self._depth:
            return data
        added = self._prompt.keys() - self._prompt.original.keys()
        lists = {name: [node for node in data[name] if node not in added] for name in NODE_LISTS if isinstance(data.get(name), list)}
        return {**data, **lists, **({"node_id": data["node_id"].partition(".")[0]} if data.get("node_id") in added else {})}

    def _drop_rewriting(self, reason: str) -> None:
        with _logging_errors():
            if self._turn is not None:
                self._prompt = self._turn.running.item.prompt
                self._turn.drop_substitution(reason)

    @contextlib.contextmanager
    def _nesting(self, prompt: graph.Prompt) -> Iterator[graph.Prompt]:
        self._depth += 1
        try:
            yield prompt
        finally:
            self._depth -= 1

    @contextlib.contextmanager
    def _running(self, executor: Any, prompt: graph.Prompt, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[graph.Prompt]:
        self._executor, self._prompt, running = executor, prompt, None
        with _logging_errors():
            if executor.cache_type == execution.CacheType.NONE:
                self.dispatcher.report_unsupported(NO_CACHE)
            else:
                self._evict_excluded(executor)
                self._follow_cache(executor)
                running = self.dispatcher.begin(prompt, *args, **kwargs)
                has_current_files = self._reload_replaced_files(executor, running.item)
                parts = self.dispatcher, self._substituter, running, executor.caches.outputs
                turn = CheckTurn(checking_state.results.publish, *parts) if queued.is_check(running.item.extra_data) else Turn(*parts)
                self._prompt, self._turn = turn.prepare(must_stay=not has_current_files), turn
        try:
            with user_prompt.running(executor, self._prompt, self._drop_rewriting) as shown:
                yield shown
        finally:
            with _logging_errors():
                if self._turn is not None:
                    self._turn.end()
            self._turn = self._executor = forwards_state.forward_cache.handler = None
            self._prompt = {}
            with _logging_errors():
                if running is not None:
                    self.dispatcher.end(running, executor.success)
                    self._note_helpers(running)
