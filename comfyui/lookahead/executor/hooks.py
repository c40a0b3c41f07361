# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects the dispatcher to ComfyUI's executor and queue. An error in here never fails a prompt."""

from __future__ import annotations

import contextlib
import functools
import logging
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Protocol

import comfy.model_management
import execution

from ... import late
from ...endpoint import state as endpoint_state
from ...forwards import state as forwards_state
from ...gain.queues import Queues
from ...prompts import graph
from ...prompts.plan import Mode
from ..calls import interception
from ..calls.keys import Keys
from ..core import actions, events, queued
from ..core.gpus import find_node
from ..core.placement.routes import Route
from ..core.queued import Inputs, Outputs, Queued
from ..core.timing.estimates import TOGETHER
from ..driver.dispatcher import Dispatcher
from ..driver.guard import logging_errors
from ..driver.planning import files, offers
from ..driver.planning.plans import Entry
from ..outputs.tracer import IS_ANNOUNCED, Tracer
from ..view import route_view
from . import cache_keys, local, missing_files, omitted_files, output_adoption, user_prompt
from .handover import Handover
from .loaded_files import LoadedFiles
from .running import RunningPrompt
from .substituter import Substituter
from .turn import Turn

log = logging.getLogger("distorch")

NO_CACHE = (
    "queued prompts are not sampled ahead: ComfyUI runs with --cache-none, so it would load each model for each prompt"
)
NODE_LISTS = ("nodes", "executed", "current_outputs")  # the fields of the executor's messages that list node ids


class Observer(Protocol):
    """Sees each node that runs at its turn."""

    def observing(
        self, running: RunningPrompt, cache: Any, node: str, inputs: Inputs
    ) -> contextlib.AbstractContextManager[None]: ...

    def note_outputs(self, inputs: Inputs, outputs: Outputs) -> None: ...


MakeTurn = Callable[[Dispatcher, Substituter, Keys, Tracer, RunningPrompt, Any], Turn]


class Hooks:
    """Only ComfyUI's execution thread uses its methods."""

    def __init__(self, server: Any, dispatcher: Dispatcher, observer: Observer, make_check_turn: MakeTurn) -> None:
        """make_check_turn is for the prompts of Check with my workflow."""
        self.dispatcher = dispatcher
        self.queues = Queues(lambda: dispatcher.clock())
        self._server = server
        self._observer = observer
        self._make_check_turn = make_check_turn
        self._substituter = Substituter()
        self._keys: Keys  # These two are set by install.
        self._tracer: Tracer
        self._turn: Turn | None = None
        self._handover = Handover(lambda: self._turn.placement if self._turn else None)
        self._helpers: set[str] = set()  # the other GPUs whose results ComfyUI's cache may hold
        self._loaded = LoadedFiles()
        self._prompt: graph.Prompt = {}  # that ComfyUI runs
        self._executor: Any = None  # of the running prompt; a node may run another one inside it
        self._depth = 0  # of such executors
        self._cache: Any = lambda: None  # a weak reference; ComfyUI replaces it when the user frees memory

    def install(self) -> None:
        self._keys = interception.install(files.identify)
        self._tracer = Tracer(files.identify, lambda: self._prompt, self._keys)
        self._tracer.install()
        executor = execution.PromptExecutor
        queue_updated = self._server.queue_updated
        execute = executor.execute
        add_message = executor.add_message
        get_output_data = execution.get_output_data

        @functools.wraps(execute)
        def execute_with_turn(executor: Any, prompt: graph.Prompt, *args: Any, **kwargs: Any) -> Any:
            with self._nesting(prompt) if self._executor else self._running(executor, prompt, args, kwargs) as executed:
                return execute(executor, executed, *args, **kwargs)

        @functools.wraps(add_message)
        def add_message_and_begin(executor: Any, event: str, data: Any, *args: Any, **kwargs: Any) -> None:
            if event == "execution_success" and self._turn is not None and not self._depth:
                with logging_errors():
                    self._turn.finish()
            add_message(executor, event, self._hide_copies(data), *args, **kwargs)
            if event == "execution_cached":
                with logging_errors():
                    self.dispatcher.effects.budget.execution_thread.follow_prompt()
            if event == "execution_cached" and self._turn is not None and not self._depth:
                with logging_errors():
                    self._turn.begin()

        @functools.wraps(get_output_data)
        async def get_output_data_in_turn(
            prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
        ) -> Any:
            is_announced = False  # to the hooks of other packs

            def call(instance: Any, inputs: Any, is_nested: bool = False, **own: Any) -> Any:
                nonlocal is_announced
                with logging_errors():
                    self._handover.begin_node(instance)
                    output_adoption.reclaim_ram(self.dispatcher, instance, inputs)
                if IS_ANNOUNCED not in getattr(instance, "__dict__", ()):
                    running = self._turn.running if self._turn else None
                    missing_files.check(instance, inputs, running, self._explain_file)
                    self._refuse_omission(type(instance), inputs)
                if is_nested:
                    return get_output_data(local.NO_PROMPT, unique_id, instance, inputs, **own)
                is_announced = True
                return get_output_data(prompt_id, self._find_source(unique_id), instance, inputs, *args, **kwargs)

            with logging_errors():
                self._loaded.record(self._find_node(unique_id), input_data_all)
            if self._turn is None or self._turn.is_evaluating or self._depth:
                return await call(obj, input_data_all)
            supplied = list(map(offers.to_reference, self._turn.running.item.plan.missing_files))
            self._refuse_omission(type(obj), input_data_all, supplied)  # A job may have omitted any other file.
            with self._observer.observing(self._turn.running, self._executor.caches.outputs, unique_id, input_data_all):
                result = await self._turn.run_node(unique_id, call, obj, input_data_all)
            if not is_announced:
                await user_prompt.announce(call, obj, input_data_all, result[0])
            self._observer.note_outputs(input_data_all, result[0])
            return result

        def queue_updated_and_wake() -> None:
            queue_updated()
            self.dispatcher.poller.wake()

        async def start_planning(_: Any) -> None:
            self.dispatcher.offer_guests()
            self.dispatcher.start()

        if not self._server.app.frozen:  # it is if this pack is reloaded while ComfyUI runs
            self._server.app.on_startup.append(start_planning)
        user_prompt.install()
        cache_keys.install(lambda *args: self._substituter.served.choose_key(*args))
        executor.execute = execute_with_turn  # type: ignore[method-assign, assignment]
        executor.add_message = add_message_and_begin  # type: ignore[method-assign, assignment]
        execution.get_output_data = get_output_data_in_turn
        self._server.queue_updated = queue_updated_and_wake

    def _refuse_omission(self, cls: type, inputs: Inputs, supplied: Collection[files.Reference] = ()) -> None:
        """Raises FileNotFoundError. With the switch off, a missing file has the same effect as in ComfyUI alone."""
        error = ""
        with logging_errors():
            if self.dispatcher.query(lambda state: state.settings.uses_other_gpus):
                prompt = self._turn.running.item.prompt if self._turn else self._prompt
                error = omitted_files.describe_omission(cls, inputs, prompt, supplied, self._explain_file)
        if error:
            raise FileNotFoundError(error)

    def _explain_file(self, name: str) -> str:
        return self._turn.explain_unused_file(name) if self._turn else ""

    def _find_source(self, node: str) -> str:
        """Returns a node's id in the user's prompt. It differs for a copy with ComfyUI's loaders."""
        if not isinstance(self._prompt, graph.Rewritten) or self._depth:
            return node
        return self._prompt.keyed_as.get(node, node)

    def _find_node(self, node: str) -> graph.Node | None:
        """Returns a node of the running prompt as the user has made it."""
        return None if self._turn is None else self._turn.running.item.prompt.get(self._find_source(node))

    def _follow_cache(self, executor: Any, has_replaced_files: bool = False) -> None:
        """Forgets all that is known about ComfyUI's cache, if that has been emptied."""
        if executor.caches.outputs is not self._cache():
            self._cache = weakref.ref(executor.caches.outputs)
            self._substituter = Substituter()
            self._loaded = LoadedFiles()
            self.dispatcher.checks.reset()
            self.dispatcher.post(events.CacheEmptied(has_replaced_files))

    def _reload_replaced_files(self, executor: Any, item: Queued) -> bool:
        """Empties ComfyUI's cache if it may hold other weights than another PC would load.

        Returns False if a file cannot be loaded now, so that the prompt must stay in ComfyUI.
        """
        if not item.plan.moves or not item.plan.targets:
            return True
        changes = self._loaded.find_changes({node: item.prompt[node] for node in item.plan.digests})
        if changes.replaced and not changes.unreadable:
            executor.reset()
            self._follow_cache(executor, has_replaced_files=True)
        if note := changes.describe():
            self.dispatcher.post(events.Noted(note))
        return not changes.unreadable

    def _follow_offered_files(self, item: Queued) -> None:
        """Empties ComfyUI's cache and ends all jobs if another PC's file has changed, because no key covers that."""
        offers.follow_files(item.plan)
        if endpoint_state.offered_files.take_replacement():
            log.info("distorch: ComfyUI's cache is emptied, because a file has changed on another PC")
            self._executor.reset()
            self._follow_cache(self._executor, has_replaced_files=True)

    def _note_helpers(self, running: RunningPrompt) -> None:
        if running.item.plan.mode is Mode.SHARED or running.is_rescued:
            self._helpers.update(self.dispatcher.apply_exclusions().others)
        self._helpers |= running.partners
        if (replay := running.replay) is not None:
            self._helpers.add(replay.job.gpu if replay.job else replay.gpu)

    def _evict_excluded(self, executor: Any) -> None:
        """Empties ComfyUI's cache if an excluded PC has contributed to it.

        Any later node may then hold a wrong result.
        """
        helping_pcs = set(map(find_node, self._helpers))  # A replica's name does not always tell its device.
        if excluded := [gpu for gpu in self.dispatcher.apply_exclusions().excluded if find_node(gpu) in helping_pcs]:
            log.info("distorch: ComfyUI's cache is emptied, because it may hold results of %s", ", ".join(excluded))
            executor.reset()
            self._helpers.clear()

    def _hide_copies(self, data: Any) -> Any:
        """Returns a message without the nodes that the user's prompt lacks."""
        if not isinstance(self._prompt, graph.Rewritten) or self._depth:
            return data
        added = self._prompt.keys() - self._prompt.original.keys()
        lists = {
            name: [node for node in data[name] if node not in added]
            for name in NODE_LISTS
            if isinstance(data.get(name), list)
        }
        return {
            **data,
            **lists,
            **({"node_id": data["node_id"].partition(".")[0]} if data.get("node_id") in added else {}),
        }

    def _drop_rewriting(self, reason: str) -> None:
        with logging_errors():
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

    def _begin(
        self, prompt: graph.Prompt, prompt_id: str, extra_data: dict[str, Any], execute_outputs: Sequence[str]
    ) -> RunningPrompt:
        """Takes the arguments of ComfyUI's PromptExecutor.execute."""
        dispatcher = self.dispatcher
        times = self.queues.begin(prompt_id, prompt, execute_outputs)
        dispatcher.read_settings()
        entry = Entry(0, prompt_id, prompt, extra_data, execute_outputs)
        self._follow_offered_files(dispatcher.find_item(entry))
        route = self._choose_route(dispatcher.find_item(entry))
        item = dispatcher.find_item(entry, is_shared=route.place == TOGETHER)
        dispatcher.post(events.PromptBegan(item, len(dispatcher.queue.queue), route))
        dispatcher.start()
        return RunningPrompt(item, times, route=route)

    def _choose_route(self, item: Queued) -> Route:
        queue = self.dispatcher.queue

        def ask(waited_seconds: float) -> events.RouteAsked:
            return events.RouteAsked(item, len(queue.queue), waited_seconds, self.dispatcher.judge_videos(item))

        chosen = self.dispatcher.await_route(ask)
        assert isinstance(chosen, actions.RouteChosen)
        if chosen.discards_cache:
            log.info("distorch: ComfyUI's cache is emptied, because it may hold this image from another GPU")
            self._executor.reset()
            self._follow_cache(self._executor)
        return chosen.route

    def _end(self, running: RunningPrompt, is_success: bool) -> None:
        queue = self.dispatcher.queue
        with queue.mutex:
            waiting_ids = {entry[1] for entry in queue.queue}
        self.dispatcher.post(running.describe_end(is_success, waiting_ids))
        if running.item.run_on == queued.EVERY_GPU:  # Check with my workflow repeats the prompt on every GPU.
            self.queues.discard()
            self._handover.give_to_agent()
        else:
            self.queues.end(running.times, is_success, waiting_ids)
        self._note_helpers(running)

    @contextlib.contextmanager
    def _running(
        self, executor: Any, prompt: graph.Prompt, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Iterator[graph.Prompt]:
        self._executor = executor
        self._prompt = prompt
        self._handover.begin_prompt(prompt, executor)
        running = None
        with logging_errors():
            late.clear_texts()
            self.dispatcher.effects.preparer.code_before_prompt = self._tracer.code.digest()
            if executor.cache_type != execution.CacheType.NONE:
                comfy.model_management.interrupt_current_processing(False)  # ComfyUI too forgets an earlier Cancel.
                self._evict_excluded(executor)
                self._follow_cache(executor)
                running = self._begin(prompt, *args, **kwargs)
                self.dispatcher.vacate_claimed_gpus(running.item)
                has_current_files = self._reload_replaced_files(executor, running.item)
                make_turn = self._make_check_turn if queued.is_check(running.item.extra_data) else Turn
                cache = executor.caches.outputs
                turn = make_turn(self.dispatcher, self._substituter, self._keys, self._tracer, running, cache)
                self._prompt = turn.prepare(must_stay=not has_current_files)
                self._turn = turn
            elif self.dispatcher.queue.queue:
                self.dispatcher.post(events.Noted(NO_CACHE))
        try:
            with user_prompt.running(executor, self._prompt, self._drop_rewriting) as shown:
                yield shown
        finally:
            with logging_errors():
                if self._turn is not None:
                    self._turn.end()
                    if places := self.dispatcher.query(route_view.describe_history):
                        executor.history_result["distorch"] = places
            forwards_state.forward_cache.handler = None
            self.dispatcher.effects.forwards = None
            self.dispatcher.effects.preparer.code_before_prompt = ""
            self._handover.end_prompt()
            self._turn = None
            self._executor = None
            self._prompt = {}
            with logging_errors():
                if running is not None:
                    self._end(running, executor.success)
