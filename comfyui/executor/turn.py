# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Follows one run of a prompt on ComfyUI's execution thread. Its way computes the nodes (see ways/__init__.py)."""

from __future__ import annotations

import functools
from typing import Any

import comfy.model_management
from comfy_execution import progress

from ..cluster.endpoint import state as endpoint_state
from ..node_outputs.calls.keys import Keys
from ..node_outputs.outputs.tracer import Tracer
from ..prompts import graph
from ..prompts.plan import NO_JOB, Mode
from ..scheduler import events
from ..scheduler.actions import Placement
from ..scheduler.placement import origins
from ..scheduler.queued import Inputs, Outputs
from ..scheduler.reasons import Reason
from ..scheduler.view import route_view
from ..workers.running.guard import logging_errors
from . import local
from .driver.dispatcher import Dispatcher
from .early_inputs import EarlyInputs
from .local import Call, Unavailable
from .running import RunningPrompt
from .substituter import Substituter
from .ways.alone import Alone
from .ways.choice import KeptFiles, WayChooser
from .ways.way import Way


class Turn(progress.ProgressHandler):
    """Times the nodes, reports them to the core, and records the outputs that they leave in ComfyUI's cache."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        substituter: Substituter,
        call_keys: Keys,
        tracer: Tracer,
        running: RunningPrompt,
        cache: Any,
    ) -> None:
        super().__init__("distorch-lookahead")
        self.running = running
        self.way: Way = Alone(dispatcher, running)  # The method prepare chooses it.
        self.is_evaluating = False  # The nodes that run belong to a queued prompt.
        self._dispatcher = dispatcher
        self._substituter = substituter
        self._cache = cache
        self._item = running.item
        self._plan = running.item.plan
        self._earlier = running.restart  # It is set in the second run.
        self._early_inputs = EarlyInputs(dispatcher, running.item, self._find_local)
        self._chooser = WayChooser(
            dispatcher, substituter, call_keys, tracer, running, self._early_inputs, self._find_local
        )
        self._stepped_node = ""  # The latest one that has reported a step.
        self._has_keys = False  # In ComfyUI's cache.
        self._computed: set[str] = set()  # The nodes that have run at their turn.
        self._offered: set[str] = set()  # The digests of the nodes whose outputs the core has got.

    @property
    def wants_restart(self) -> bool:
        return self.running.restart is not self._earlier

    @property
    def placement(self) -> Placement | None:
        """Where the prompt samples. It is None for ComfyUI's own models."""
        return None if self.way.substitution is None else self.way.substitution.placement

    def prepare(self, must_stay: bool = False) -> graph.Prompt:
        """Chooses the way, and returns the prompt that ComfyUI runs. must_stay keeps ComfyUI's loaders."""
        self.way, kept_files = self._choose_way(must_stay)
        prompt = self._substituter.make_prompt(self._item, self.way.substitution, kept_files)
        self.way.begin()
        return prompt

    def _choose_way(self, must_stay: bool) -> tuple[Way, KeptFiles]:
        return self._chooser.choose(must_stay)

    def drop_substitution(self, reason: str) -> None:
        """Is called if ComfyUI runs the user's prompt after all, although prepare has rewritten it."""
        if self.way.substitution is not None:
            self.running.fallback_reason = reason
            self.running.times.is_substituted = False
            self.running.times.place = ""
            self.way = Alone(self._dispatcher, self.running)
            self._dispatcher.post(events.Noted(Reason.COMFYUI_COMPUTES(cause=reason)))

    def explain_unused_file(self, name: str) -> str:
        """Returns a clause on why ComfyUI must load a file that a guest could, or "" if no guest could."""
        file = next((file for file in self._plan.missing_files if file.name == name), None)
        return "" if file is None else self.way.explain_unused_file(file)

    def begin(self) -> None:
        """Is called when ComfyUI has made its progress registry, and has computed the keys of its cache."""
        self._has_keys = True
        progress.add_progress_handler(self)
        if note := self._substituter.served.describe_repetition(self._cache.get_local):
            self._dispatcher.post(events.Noted(note))
        self._offer_outputs()
        self._stamp_workflow()

    def suspend(self) -> None:
        """Is called when another prompt takes over, which may then use this one's cached outputs."""
        if self._has_keys:
            self._record_outputs()

    def resume(self) -> None:
        self._dispatcher.effects.await_freed_gpus()  # Other prompts' jobs may have taken this one's GPUs.
        self._substituter.served.begin(self._item.prompt, self._item.outputs, self._plan)

    def finish(self) -> None:
        """Is called when all nodes of the prompt have succeeded, before ComfyUI reports that."""
        self.way.finish(self._computed, self._find_local)

    def end(self) -> None:
        self.way.end()
        self._record_outputs()
        if self.running.times.has_sampled_only_in_comfyui:  # The tab would show an older image as the last one.
            endpoint_state.cluster.last_image = None

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Returns the result of ComfyUI's get_output_data."""
        is_separate = self.way.substitution is not None and node in self.way.substitution.separate
        outputs = None if is_separate else self._early_inputs.find_result(node, inputs)
        uses_model = node in self._plan.digests and not self._plan.objects.isdisjoint(
            graph.links(self._item.prompt[node]).values()
        )
        with self.running.times.timing(node, inputs, uses_model, is_precomputed=outputs is not None):
            if outputs is not None:
                return outputs, {}, False, False
            self._computed.add(node)
            result = await self._compute_or_stop(node, call, instance, inputs)
        if node in self._plan.sampled and not any(result[1:]):  # It shows nothing, and has finished.
            with logging_errors():
                self._early_inputs.keep_result(node, result[0])
        if self._plan.movable and node in self._plan.loaders and node not in self.running.first_run.reused:
            self._report_sampling(node)
        return result

    async def _compute_or_stop(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Interrupts the run if another route should take the prompt. ComfyUI then logs no error, and sends none."""
        first_run = self.running.first_run
        if self._earlier is not None:  # An adopted result goes first, because the job's later nodes have used it.
            call = functools.partial(first_run.reuse, node, self._earlier.cause, call)
        is_recorded = self._earlier is None and bool(self._plan.movable)
        if is_recorded:
            call = functools.partial(first_run.begin, node, call)
        call = functools.partial(self.way.run_node, node, call)
        if is_recorded:
            call = functools.partial(first_run.record, node, call)
        try:
            return await call(instance, inputs)
        except (comfy.model_management.InterruptProcessingException, Unavailable):
            raise
        except Exception as error:
            if (restart := self.way.choose_restart(node, error)) is None:
                raise
            self.running.restart = restart
        raise comfy.model_management.InterruptProcessingException  # The error's frames would keep the node's tensors.

    @logging_errors()
    def _report_sampling(self, sampler: str) -> None:
        job = self._plan.find_job() or NO_JOB
        if job.has_unknown_work and self._stepped_node != sampler and not self.running.gpu:
            self._dispatcher.post(events.StepMade(sampler, 1, 1))  # It has no progress bar.
        self._dispatcher.post(self.way.describe_sampling(sampler))
        if self._plan.is_video and (note := self.running.times.describe_run(sampler).kernel_note):
            self._dispatcher.post(events.Noted(note))
        self._stamp_workflow()

    def _stamp_workflow(self) -> None:
        """Adds the ids of the samplers' GPUs to the workflow that ComfyUI writes into saved images, if it has one."""
        extra = origins.find_workflow_extra(self._item.extra_data)
        if extra is None:
            return
        if stamps := self._dispatcher.query(route_view.list_stamps):
            extra[origins.STAMP_KEY] = stamps
        else:  # An opened image has brought its own ids.
            extra.pop(origins.STAMP_KEY, None)

    def start_handler(self, node_id: str, state: Any, prompt_id: str) -> None:
        if self._chooser.is_cancelled:
            comfy.model_management.interrupt_current_processing()
        elif not self.is_evaluating and node_id in self._plan.loaders:
            self.is_evaluating = True
            try:
                with logging_errors():
                    self._offer_outputs()
                self._early_inputs.compute_queued(node_id)
            finally:
                self.is_evaluating = False

    @logging_errors()
    def update_handler(self, node_id: str, value: float, max_value: float, *args: Any, **kwargs: Any) -> None:
        if self.is_evaluating:
            return
        self._stepped_node = node_id
        self.running.times.record_step(node_id, value, max_value)
        if node_id in self._plan.loaders and self.way.reports_steps:
            gpus = list(self.running.times.describe_run(node_id).gpus)
            self._dispatcher.post(events.StepMade(node_id, value, max_value, gpus))

    def _record_outputs(self) -> None:
        reason = self.running.fallback_reason = self.way.fallback_reason
        self._substituter.record(self._plan, self.way.substitution, bool(reason), self._cache)
        self._offer_outputs()

    def _find_local(self, node: str) -> Outputs | None:
        """Returns the cached outputs of a running prompt's node, under the key that it has in the user's prompt."""
        found = self.way.substitution
        name = found.copies.get(node) if found is not None and node in found.separate else node
        entry = None if name is None or not self._has_keys else self._cache.get_local(name)
        return None if entry is None else entry.outputs

    def _offer_outputs(self) -> None:
        """Gives the dispatcher the data that has been computed so far. A queued prompt may have the same nodes."""
        found = {}
        for node in self._plan.shareable:
            digest = self._plan.digests[node]
            entry = self._cache.get_local(node) if self._plan.mode is Mode.SHARED else None
            outputs = self._find_local(node) if entry is None else entry.outputs
            if outputs is not None and digest not in self._offered:
                found[digest] = local.make_held(outputs, self._plan.input_sockets.get(node, ()))
        self._offered.update(found)
        self._dispatcher.post(events.OutputsHeld(found))
