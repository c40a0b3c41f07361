# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Asks the core which way computes a prompt. That may first wait for the prompt's job."""

from __future__ import annotations

import concurrent.futures
import logging
from collections.abc import Callable, Collection
from typing import TypeVar

import comfy.model_management

from ...node_outputs.calls.keys import Keys
from ...node_outputs.outputs.tracer import Tracer
from ...prompts import graph
from ...prompts.plan import Mode
from ...scheduler import actions, events
from ...scheduler.gpus import GPU
from ...scheduler.workers.job import Job
from ...workers.hardware import memory
from ...workers.job_data.preparation import JobData
from ...workers.planning import files
from ..driver.dispatcher import Dispatcher
from ..early_inputs import EarlyInputs
from ..job_reader import INTERRUPT_SECONDS
from ..running import RunningPrompt
from ..shared_node import SharedNode
from ..substituter import Substituter
from .adopted_job import AdoptedJob
from .alone import Alone
from .shared_forward import SharedForward
from .split_model import SplitModel
from .way import FindOutputs, Way

log = logging.getLogger("distorch")

ASK_SECONDS = 3.0  # A prompt begins without the cluster if that does not answer within this time.

T = TypeVar("T")
KeptFiles = Collection[frozenset[str]]  # See actions.Placed.


class WayChooser:
    """It serves one run of a prompt."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        substituter: Substituter,
        call_keys: Keys,
        tracer: Tracer,
        running: RunningPrompt,
        early_inputs: EarlyInputs,
        find_outputs: FindOutputs,
    ) -> None:
        self.is_cancelled = False  # During a wait, which has then taken ComfyUI's interrupt flag.
        self._dispatcher = dispatcher
        self._substituter = substituter
        self._keys = call_keys
        self._tracer = tracer
        self._running = running
        self._early_inputs = early_inputs
        self._find_outputs = find_outputs
        self._item = running.item
        self._plan = running.item.plan

    def choose(self, must_stay: bool) -> tuple[Way, KeptFiles]:
        """must_stay keeps ComfyUI's loaders."""
        if self._running.has_returned:
            return Alone(self._dispatcher, self._running), ()
        data, placed = self._ask_placement(must_stay)
        self._running.route = placed.route
        return self._make_way(placed, data), placed.kept_files

    def _make_way(self, placed: actions.Placed, data: JobData | None) -> Way:
        dispatcher = self._dispatcher
        running = self._running
        placement = placed.placement
        if placement is None:
            nodes = {node: SharedNode(dispatcher, self._tracer, self._item, node, team) for node, team in placed.teams}
            if not nodes:
                return Alone(dispatcher, running)
            return SharedForward(dispatcher, running, nodes, self._find_outputs)
        if placement.keeps_loaders:
            assert data is not None
            return AdoptedJob(dispatcher, running, self._substituter, self._tracer, placement, data)
        return SplitModel(dispatcher, running, self._substituter, placement)

    def request_direct_job(self, gpu: GPU | None, returned: graph.Link | None = None) -> JobData | None:
        """Has a GPU compute the running prompt as its jobs do. Returns None once that GPU is free for its agent."""
        job = self._await_decision(events.GPUChosen(gpu, returned))
        self._dispatcher.effects.await_freed_gpus()
        return self._dispatcher.effects.jobs.get(job.id) if job else None

    def _await_decision(self, question: events.Event) -> Job | None:
        """Returns the prompt's job. It may first wait for that job's first step, until the user cancels the prompt."""
        while True:
            try:
                comfy.model_management.throw_exception_if_processing_interrupted()
            except comfy.model_management.InterruptProcessingException:
                self.is_cancelled = True
                return None
            decision = self._dispatcher.decide(question, INTERRUPT_SECONDS)
            if decision.choice is actions.Choice.COMPUTE_INPUTS:
                self._early_inputs.compute_own(decision.inputs)
            elif decision.choice is not actions.Choice.WAIT:
                log.debug("distorch: the prompt's turn is decided (%s): %s", decision.choice.name, decision.reason)
                return decision.job

    def _ask_placement(self, must_stay: bool) -> tuple[JobData | None, actions.Placed]:
        """Reads the facts that the core needs from the cluster. Returns the prompt's job and the core's reply."""
        run_on = self._item.run_on
        job = self._await_decision(events.TurnReached())
        data = self._dispatcher.effects.jobs.get(job.id) if job and not run_on else None
        can_move = self._plan.can_move and not must_stay
        needs_household = can_move and (run_on or self._plan.mode is Mode.SHARED)
        household = _ask(self._dispatcher.read_household) if needs_household else None
        if household is not None and (chosen := household.resolve(run_on)):
            data = self.request_direct_job(chosen)
        must_stay |= self.is_cancelled and data is None
        question = events.PlacementAsked(
            job=data.job if data else None,
            household=household,
            must_stay=must_stay,
            has_changed_model=self._keys.tracker.may_have_changed_model(),
            has_ram=self._has_ram_for_models(),
        )
        return data, self._dispatcher.ask(question, actions.Placed)

    def _has_ram_for_models(self) -> bool:
        plan = self._plan
        if not plan.movable or self._substituter.has_models(plan):
            return True
        loaders = (plan.prompt[node] for node in plan.movable if node in plan.prompt)
        return not memory.find_model_ram_shortage(files.measure_models(*loaders))


def _ask(request: Callable[[], T]) -> T | None:
    """Returns the result of requests to the cluster, or None if they fail or take long."""
    thread = concurrent.futures.ThreadPoolExecutor(1, "distorch-ask")
    try:
        return thread.submit(request).result(ASK_SECONDS)
    except Exception as e:
        log.debug("distorch: the cluster does not answer before a prompt: %r", e)
        return None
    finally:
        thread.shutdown(wait=False)
