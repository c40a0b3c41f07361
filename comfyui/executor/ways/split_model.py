# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI runs a prompt with replaced loaders, whose models the agents compute."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection
from typing import Any

from ...cluster.endpoint import state as endpoint_state
from ...errors import ClusterError
from ...prompts import graph
from ...scheduler import events
from ...scheduler.actions import Placement
from ...scheduler.placement.routes import Engine
from ...scheduler.queued import Inputs
from ...scheduler.timing.estimates import TOGETHER
from ...scheduler.timing.forecast import HERE
from .. import restart
from ..driver.dispatcher import Dispatcher
from ..local import Call
from ..restart import Restart
from ..running import RunningPrompt
from ..substituter import Substituter
from ..substitution import Substitution
from .way import Way

log = logging.getLogger("distorch")


class SplitModel(Way):
    """After a failure, the prompt restarts with ComfyUI's own models. If it cannot, a node waits for an absent PC."""

    substitution: Substitution

    def __init__(
        self, dispatcher: Dispatcher, running: RunningPrompt, substituter: Substituter, placement: Placement
    ) -> None:
        super().__init__(dispatcher, running)
        self.substitution = substituter.substitute(self._item, placement)
        self._placement = placement
        self._may_return = not running.route.is_required and self._earlier is None

    def begin(self) -> None:
        running = self._running
        running.times.is_substituted = True
        running.times.first_step_ahead = None
        if not (gpu := self._placement.gpu):
            self._dispatcher.post(events.TurnPlaced())
            return
        dropped = f" and does not apply {', '.join(self.substitution.dropped)}" if self.substitution.dropped else ""
        repetition = self._describe_repetition(self._placement)
        running.gpu = gpu
        running.times.place = f"sampled on {gpu}, which rounds differently{dropped}; {repetition}"
        self._dispatcher.post(events.TurnPlaced(None, gpu, is_delegated=True))  # The core cancels the jobs there.
        self._dispatcher.effects.await_freed_gpus()

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        with contextlib.ExitStack() as stack:
            if node in self.substitution.moved:
                stack.enter_context(endpoint_state.waiter.watching(self._dispatcher.explain_gpu_loss))
                if self._may_return and not self._running.first_run.find_unrepeatable(node):
                    stack.enter_context(endpoint_state.waiter.disabled())
            return await call(instance, inputs)

    def describe_sampling(self, sampler: str) -> events.SamplingEnded:
        placement = self._placement
        if sampler not in placement.on_cluster:
            return events.SamplingEnded(sampler, HERE, Engine.COMFYUI)
        shares = "" if placement.gpu else self._running.times.describe_run(sampler).shares
        return events.SamplingEnded(sampler, placement.gpu or TOGETHER, placement.engine, shares=shares)

    def list_remote_nodes(self) -> Collection[str]:
        return self._placement.on_cluster

    def choose_restart(self, node: str, error: Exception) -> Restart | None:
        first_run = self._running.first_run
        if not self._may_return or node not in self.substitution.moved or first_run.find_obstacle():
            return super().choose_restart(node, error)
        if unrepeatable := first_run.find_unrepeatable(node):
            may_need_own_model = first_run.reruns.takes_built_model(node) and not restart.is_out_of_memory(error)
            if isinstance(error, ClusterError) or may_need_own_model:
                raise first_run.refuse(unrepeatable, str(error)) from error
            return super().choose_restart(node, error)
        name = graph.describe_node(self._item.prompt, node)
        reason = self._running.fallback_reason = restart.describe_cause(error, self._placement.gpu)
        log.warning("distorch: the prompt restarts with ComfyUI's own models after a failure of %s: %s", name, reason)
        return Restart(None, reason)
