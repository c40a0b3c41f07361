# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A worker on another GPU runs a prompt's costly nodes, and ComfyUI adopts their outputs."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Any

from ...node_outputs.outputs.tracer import Tracer
from ...prompts.plan import NO_JOB, MissingFile
from ...scheduler import events
from ...scheduler.actions import Placement
from ...scheduler.placement.routes import Engine
from ...scheduler.queued import Inputs
from ...scheduler.state import State
from ...scheduler.timing.forecast import HERE
from ...workers.job_data.preparation import JobData
from ..driver.dispatcher import Dispatcher
from ..local import Call
from ..output_adoption import OutputAdoption
from ..running import RunningPrompt
from ..substituter import Substituter
from .way import Way


class AdoptedJob(Way):
    """A job's failure needs no restart, because ComfyUI then runs the remaining nodes with its own models."""

    adoption_class = OutputAdoption

    def __init__(
        self,
        dispatcher: Dispatcher,
        running: RunningPrompt,
        substituter: Substituter,
        tracer: Tracer,
        placement: Placement,
        data: JobData,
    ) -> None:
        super().__init__(dispatcher, running)
        assert data.results is not None
        nodes = placement.on_cluster & data.adoptable  # Those before the first sampler have usually run.
        adoptable = frozenset(node for node in nodes if not data.results.is_left_out(node))
        self._placement = dataclasses.replace(placement, adoptable=adoptable)
        self._job = data.job
        self.substitution = substituter.substitute(self._item, self._placement)
        difference = f", which may round differently; {self._describe_repetition(placement)}"
        remark = "" if dispatcher.query(self._is_on_equal_gpu) else difference
        self._adoption = self.adoption_class(dispatcher, tracer, data, self._placement, self._item.id, remark)

    def _is_on_equal_gpu(self, state: State) -> bool:
        """A guest's system or PyTorch may differ, even if its GPU is equal."""
        gpu = state.household.find(self._job.gpu)
        return gpu is not None and gpu.equals_own and not self._job.is_guest

    def begin(self) -> None:
        running = self._running
        running.gpu = self._placement.gpu
        running.reader = self._adoption
        running.times.is_substituted = True
        running.times.first_step_ahead = self._job.pace.first_step if self._job.pace.done else None
        self._dispatcher.post(events.TurnPlaced(self._job, is_delegated=True))
        self._dispatcher.effects.await_freed_gpus()

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        return await self._adoption.run(node, call, instance, inputs)

    def end(self) -> None:
        self._adoption.release_values()

    def describe_sampling(self, sampler: str) -> events.SamplingEnded:
        if sampler not in self._placement.on_cluster:
            return events.SamplingEnded(sampler, HERE, Engine.COMFYUI)
        if self._adoption.reason:
            return events.SamplingEnded(sampler, HERE, Engine.AGENT)  # See origins.AFTER_FAILURE.
        return events.SamplingEnded(sampler, self._placement.gpu, Engine.COMFYUI)

    def list_remote_nodes(self) -> Collection[str]:
        return self._placement.adoptable

    @property
    def reports_steps(self) -> bool:
        """The worker reports its own steps."""
        return False

    @property
    def fallback_reason(self) -> str:
        return self._adoption.reason

    def explain_unused_file(self, file: MissingFile) -> str:
        left_out = (self._plan.find_job() or NO_JOB).left_out
        return self._adoption.reason or str(left_out or "a node that needs it has to run in ComfyUI")
