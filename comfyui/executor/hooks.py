# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects the dispatcher to ComfyUI's executor and queue. An error in here never fails a prompt."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Protocol

import comfy.model_management
import execution

from ..cluster import late
from ..cluster.endpoint import state as endpoint_state
from ..gain.queues import Queues
from ..node_outputs import user_prompt
from ..node_outputs.calls import interception
from ..node_outputs.calls.keys import Keys
from ..node_outputs.outputs.tracer import IS_ANNOUNCED, Tracer
from ..prompts import graph
from ..prompts.plan import Mode
from ..scheduler import actions, events, queued
from ..scheduler.gpus import find_node
from ..scheduler.placement.routes import Route
from ..scheduler.queued import Inputs, Outputs, Queued
from ..scheduler.timing.estimates import TOGETHER
from ..workers.planning import files, offers
from ..workers.planning.plans import Entry
from ..workers.running import adapter
from ..workers.running.adapter import Execution
from ..workers.running.guard import logging_errors
from . import cache_keys, missing_files, omitted_files, output_adoption, prompt_record
from .cache_sources import CacheSources, Helper, OfferedFile, OtherRoute, Source, list_computations
from .driver.dispatcher import Dispatcher
from .followed_prompt import FollowedPrompt
from .handover import Handover
from .loaded_files import LoadedFiles, identify_instance
from .running import RunningPrompt
from .smoke_test import SmokeTest
from .substituter import Substituter
from .turn import Turn

log = logging.getLogger("distorch")

NO_CACHE = (
    "queued prompts are not sampled ahead: ComfyUI runs with --cache-none, so it would load each model for each prompt"
)


class Observer(Protocol):
    """Sees each node that runs at its turn."""

    def note_inputs(self, item: Queued, node: str, inputs: Inputs) -> None: ...

    def note_outputs(self, inputs: Inputs, outputs: Outputs) -> None: ...


MakeTurn = Callable[[Dispatcher, Substituter, Keys, Tracer, RunningPrompt, Any], Turn]


class Hooks:
    """Only ComfyUI's execution thread uses its methods."""

    def __init__(self, server: Any, dispatcher: Dispatcher, observer: Observer, make_check_turn: MakeTurn) -> None:
        """make_check_turn is for the prompts of Check with my workflow."""
        self.dispatcher = dispatcher
        self.queues = Queues(lambda: dispatcher.clock())
        self.smoke_test = SmokeTest(dispatcher)
        self._server = server
        self._observer = observer
        self._make_check_turn = make_check_turn
        self._substituter = Substituter()
        self._keys: Keys  # These two are set by install.
        self._tracer: Tracer
        self._adapter = adapter.Adapter(self._following)
        self._active: FollowedPrompt | None = None  # The prompt that runs nodes.
        self._in_flight: set[FollowedPrompt] = set()
        self._stopped: RunningPrompt | None = None  # A prompt between its two runs.
        self._handover = Handover(lambda: self._turn.placement if self._turn else None)
        self._helpers: set[str] = set()  # the other GPUs whose results ComfyUI's cache may hold
        self._loaded = LoadedFiles()
        self._sources = CacheSources()
        # These are evicted again once no prompt is in flight, because such a prompt writes its inputs back.
        self._outdated: set[Source] = set()
        self._cache: Any = lambda: None  # a weak reference; ComfyUI replaces it when the user frees memory

    @property
    def _turn(self) -> Turn | None:
        return None if self._active is None else self._active.turn

    @property
    def _prompt(self) -> graph.Prompt:
        return {} if self._active is None else self._active.prompt

    def install(self) -> None:
        self._keys = interception.install()
        self._tracer = Tracer(files.identify, lambda: self._prompt, self._keys)
        self._tracer.install()
        queue_updated = self._server.queue_updated
        get_output_data = execution.get_output_data

        @functools.wraps(get_output_data)
        async def get_output_data_in_turn(
            prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
        ) -> Any:
            followed = self._active if self._adapter.is_in_active_prompt else None
            turn = followed.turn if followed else None
            source = followed.find_source(unique_id) if followed else unique_id
            is_announced = False  # to the hooks of other packs

            def call(instance: Any, inputs: Any) -> Any:
                nonlocal is_announced
                with logging_errors():
                    self._handover.begin_node(instance)
                    output_adoption.reclaim_ram(self.dispatcher, instance, inputs)
                if IS_ANNOUNCED not in getattr(instance, "__dict__", ()):
                    running = self._turn.running if self._turn else None
                    missing_files.check(instance, inputs, running, self._explain_file)
                    self._refuse_omission(type(instance), inputs)
                    with logging_errors():
                        self._tracer.variables.note_run(instance, itertools.chain.from_iterable(inputs.values()))
                is_announced = True
                return get_output_data(prompt_id, source, instance, inputs, *args, **kwargs)

            with logging_errors():
                named = self._loaded.record(turn.running.item.prompt.get(source) if turn else None, input_data_all, obj)
                if named and followed is not None and not (turn and turn.is_evaluating):
                    followed.sources.add(followed.list_owners(unique_id), named)
            running_node = self.dispatcher.effects.preparer.torch_settings.running_node()
            if followed is None or turn is None or turn.is_evaluating:
                with running_node:
                    return await call(obj, input_data_all)
            supplied = list(map(offers.to_reference, turn.running.item.plan.missing_files))
            self._refuse_omission(type(obj), input_data_all, supplied)  # A job may have omitted any other file.
            with running_node:
                self._observer.note_inputs(turn.running.item, unique_id, input_data_all)
                result = await turn.run_node(unique_id, call, obj, input_data_all)
            with logging_errors():
                prompt_record.show_sampling(self.dispatcher, turn.running, unique_id, turn.way.fallback_reason)
            if not is_announced:
                await user_prompt.announce(call, obj, input_data_all, result[0])
            self._observer.note_outputs(input_data_all, result[0])
            return result

        def queue_updated_and_wake() -> None:
            with logging_errors():
                self.smoke_test.clear_history()
            queue_updated()
            self.dispatcher.poller.wake()

        async def start_planning(_: Any) -> None:
            self.dispatcher.offer_guests()
            self.dispatcher.start()

        if not self._server.app.frozen:  # it is if this pack is reloaded while ComfyUI runs
            self._server.app.on_startup.append(start_planning)
        user_prompt.install()
        cache_keys.install(lambda *args: self._substituter.served.choose_key(*args))
        self._adapter.install(self.dispatcher.queue, self.dispatcher.effects.budget.execution_thread)
        self.smoke_test.install()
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

    def _follow_cache(self, executor: Any) -> None:
        if executor.caches.outputs is not self._cache():
            self._forget_cache(executor)
        elif not executor.runs:
            if self._outdated:
                self._evict(executor, ())
            self._sources.keep_only(executor.caches.outputs.cache)

    def _evict(self, executor: Any, sources: Iterable[Source], has_replaced_files: bool = False) -> None:
        """Evicts the outputs that stem from some sources. Node objects stay, unless they have got one of its files."""
        outdated = self._outdated.union(sources)
        readers = self._loaded.forget(source for source in outdated if isinstance(source, files.Reference))
        is_current = functools.partial(self._sources.is_current, outdated=outdated)
        adapter.evict(executor, is_current, lambda instance: identify_instance(instance) not in readers)
        self._outdated = outdated if executor.runs else set()
        self._substituter.forget_outputs()
        self.dispatcher.checks.reset()
        self.dispatcher.post(events.CacheEmptied(has_replaced_files, is_partial=True))

    def _forget_cache(self, executor: Any) -> None:
        """Forgets all that is known about ComfyUI's cache, which ComfyUI has replaced."""
        self._cache = weakref.ref(executor.caches.outputs)
        self._substituter = Substituter()
        self._loaded = LoadedFiles()
        self._sources = CacheSources()
        self._outdated = set()
        self.dispatcher.checks.reset()
        self.dispatcher.post(events.CacheEmptied())

    def _reload_replaced_files(self, executor: Any, item: Queued) -> bool:
        """Evicts the cached outputs that may hold other weights than another PC would load.

        Returns False if a file cannot be loaded now, so that the prompt must stay in ComfyUI.
        """
        if not item.plan.can_move:
            return True
        changes = self._loaded.find_changes({node: item.prompt[node] for node in item.plan.digests})
        if changes.replaced and not changes.unreadable:
            self._evict(executor, changes.replaced, has_replaced_files=True)
        if note := changes.describe():
            self.dispatcher.post(events.Noted(note))
        return not changes.unreadable

    def _follow_offered_files(self, executor: Any, item: Queued) -> None:
        """Evicts the outputs of other PCs' files and ends all jobs if one has changed, because no key covers that."""
        offers.follow_files(item.plan)
        if endpoint_state.offered_files.take_replacement():
            log.info("distorch: the nodes that use another PC's files run again, because a file has changed there")
            self._evict(executor, [OfferedFile()], has_replaced_files=True)

    def _record_sources(self, followed: FollowedPrompt, running: RunningPrompt) -> None:
        helpers = set(running.partners)
        if running.item.plan.mode is Mode.SHARED:
            helpers.update(self.dispatcher.apply_exclusions().others)
        if running.gpu:
            helpers.add(running.gpu)
        self._helpers |= helpers
        remote = followed.turn.way.list_remote_nodes() if followed.turn else ()
        followed.sources.add(remote, list(map(Helper, helpers)))
        followed.sources.add_plan(followed.call.prompt, running.item.plan)
        if followed.has_keys:
            keys = followed.call.executor.caches.outputs.cache_key_set
            self._sources.record(followed.prompt, followed.sources, keys.get_data_key)

    def _evict_excluded(self, executor: Any) -> None:
        """Evicts the outputs of an excluded PC, and of a team whose division has failed, because they may be wrong."""
        excluded_pcs = set(map(find_node, self.dispatcher.apply_exclusions().excluded))
        # A replica's name does not always tell its device.
        excluded = {gpu for gpu in self._helpers if find_node(gpu) in excluded_pcs}
        if excluded := excluded | self.dispatcher.checks.take_wrong_dividers():
            log.info("distorch: the results of %s are evicted from ComfyUI's cache", ", ".join(sorted(excluded)))
            self._evict(executor, map(Helper, excluded))
            self._tracer.variables.assignments.undo(excluded)
            self._helpers -= excluded

    def _begin(self, call: Execution) -> RunningPrompt:
        dispatcher = self.dispatcher
        times = self.queues.begin(call.id, call.prompt, call.outputs, joins_others=len(self._in_flight) > 1)
        dispatcher.read_settings()
        entry = Entry(0, call.id, call.prompt, call.extra_data, call.outputs)
        self._follow_offered_files(call.executor, dispatcher.find_item(entry))
        route = self._choose_route(call.executor, dispatcher.find_item(entry))
        item = dispatcher.find_item(entry, is_shared=route.place == TOGETHER)
        dispatcher.checks.note_prompt(item)
        dispatcher.post(events.PromptBegan(item, len(dispatcher.queue.queue), route))
        dispatcher.start()
        reruns = dispatcher.query(lambda state: state.switch.find_reruns(item.plan))
        running = RunningPrompt(item, times, reruns, route=route)
        prompt_record.begin(running)
        return running

    def _restart(self, call: Execution, running: RunningPrompt) -> None:
        """Moves a prompt to the route of its second run. The core learns of a return to ComfyUI only at its end."""
        assert running.restart is not None
        running.times.place = ""
        if (route := running.restart.route) is None:
            return
        comfy.model_management.unload_all_models()
        entry = Entry(0, call.id, call.prompt, call.extra_data, call.outputs)
        running.item = self.dispatcher.find_item(entry, is_shared=route.place == TOGETHER)
        running.route = route
        running.gpu = ""
        running.reader = None
        running.fallback_reason = ""
        self.dispatcher.post(events.PromptRestarted(running.item, route))

    def _choose_route(self, executor: Any, item: Queued) -> Route:
        queue = self.dispatcher.queue

        def ask(waited_seconds: float) -> events.RouteAsked:
            return events.RouteAsked(item, len(queue.queue), waited_seconds)

        chosen = self.dispatcher.await_route(ask)
        assert isinstance(chosen, actions.RouteChosen)
        if chosen.discards_cache:
            log.info("distorch: this prompt is computed again, because ComfyUI's cache may hold another GPU's result")
            self._evict(executor, list_computations(item.plan).values())
        return chosen.route

    def _end(self, running: RunningPrompt, call: Execution) -> None:
        queue = self.dispatcher.queue
        with queue.mutex:
            waiting_ids = {entry[1] for entry in queue.queue}
        prompt_record.end(self.dispatcher, running, call, waiting_ids)
        if running.item.run_on == queued.EVERY_GPU:  # Check with my workflow repeats the prompt on every GPU.
            self.queues.discard()
            self._handover.give_to_agent()
        else:
            self.queues.end(running.times, call.is_success, waiting_ids | self._adapter.list_ids() - {running.item.id})

    def _switch(self, followed: FollowedPrompt, is_active: bool) -> None:
        """Points the state of the whole process at a prompt, or at none."""
        self._active = followed if is_active else None
        if is_active:
            self._handover.begin_prompt(followed.call.prompt, followed.call.executor)
        else:
            self._handover.end_prompt()

    def _suspend_or_resume(self, followed: FollowedPrompt, is_active: bool) -> None:
        if not is_active and followed.turn is not None:  # Another prompt may now build on this one's outputs.
            with logging_errors():
                self._record_sources(followed, followed.turn.running)
        self._switch(followed, is_active)
        self.dispatcher.post(events.PromptResumed(followed.call.id) if is_active else events.PromptSuspended())

    @contextlib.contextmanager
    def _following(self, call: Execution) -> Iterator[FollowedPrompt]:
        followed = self._active = FollowedPrompt(call, self._suspend_or_resume)
        is_test = self.smoke_test.owns(call)
        try:
            with self.smoke_test.following(followed, self._tracer) if is_test else self._running(followed):
                yield followed
        finally:
            self._active = None

    @contextlib.contextmanager
    def _running(self, followed: FollowedPrompt) -> Iterator[None]:
        call = followed.call
        executor = call.executor
        running = self._stopped
        self._stopped = None
        with logging_errors():
            self._in_flight.add(followed)
            self._switch(followed, True)
            if running is None:
                late.clear_texts()
            if executor.cache_type != execution.CacheType.NONE:
                self._follow_cache(executor)
                self._evict_excluded(executor)
                if running is None:
                    running = self._begin(call)
                else:
                    self._restart(call, running)
                running.loaded_files = self._loaded
                self.dispatcher.vacate_claimed_gpus(running.item)
                has_current_files = self._reload_replaced_files(executor, running.item)
                make_turn = self._make_check_turn if queued.is_check(running.item.extra_data) else Turn
                cache = executor.caches.outputs
                turn = make_turn(self.dispatcher, self._substituter, self._keys, self._tracer, running, cache)
                followed.prepare(turn, must_stay=not has_current_files)
            elif self.dispatcher.queue.queue:
                self.dispatcher.post(events.Noted(NO_CACHE))
        try:
            with followed.running():
                yield
        finally:
            with logging_errors():
                if followed.turn is not None:
                    followed.turn.end()
            self._switch(followed, False)
            self._in_flight.discard(followed)
            if running is not None:
                with logging_errors():
                    self._end_run(followed, running)

    def _end_run(self, followed: FollowedPrompt, running: RunningPrompt) -> None:
        call = followed.call
        first_run = running.first_run
        cache = call.executor.caches.outputs
        outputs = call.history.get("outputs", {})
        if call.is_restarting:
            self._stopped = running
            first_run.end(cache, outputs, call.pending)
        else:
            self._end(running, call)
        rekeyed = first_run.list_rekeyed(cache)
        followed.sources.add(rekeyed, [OtherRoute()])
        self._record_sources(followed, running)
        if rekeyed:  # Later prompts would get the other route's rounding.
            self._sources.discard(first_run.keys.values(), OtherRoute())  # These keys are valid for the first route.
            self._evict(call.executor, [OtherRoute()])
        self.dispatcher.checks.note_results(running.item, outputs, call.is_restarting)
