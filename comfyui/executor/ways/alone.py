# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI computes a prompt with its own models."""

from __future__ import annotations

import functools
from collections.abc import Collection, Set
from typing import Any

from ...comfy_internals.host import call_cache
from ...scheduler import events
from ...scheduler.placement.routes import Engine
from ...scheduler.queued import Inputs
from ...scheduler.timing.forecast import HERE
from ..counting import Counter
from ..driver.dispatcher import Dispatcher
from ..local import Call
from ..reference import ReferenceRecorder
from ..running import RunningPrompt
from .way import FindOutputs, Way


class Alone(Way):
    def __init__(self, dispatcher: Dispatcher, running: RunningPrompt) -> None:
        super().__init__(dispatcher, running)
        self._has_returned = running.has_returned
        self._counter = Counter(is_on=False)
        self._reference: ReferenceRecorder | None = None

    def begin(self) -> None:
        if self._has_returned:  # The core learns of that only at the prompt's end.
            return
        self._counter = Counter.begin(self._dispatcher, self._item)
        self._dispatcher.post(events.TurnPlaced())
        self._reference = ReferenceRecorder.begin(self._dispatcher, self._running)

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        handler = None if self._reference is None else functools.partial(self._reference.handle, node)
        with call_cache.handling(handler), self._counter.counting():
            return await call(instance, inputs)

    def describe_sampling(self, sampler: str) -> events.SamplingEnded:
        is_mixed = self._has_returned and self._running.first_run.reused - self._plan.sampled
        engine = Engine.AGENT if is_mixed else Engine.COMFYUI  # See origins.AFTER_FAILURE.
        return events.SamplingEnded(sampler, HERE, engine)

    def list_remote_nodes(self) -> Collection[str]:
        return ()

    @property
    def reports_steps(self) -> bool:
        """If the prompt has left one GPU, the core would take ComfyUI's steps for that GPU's."""
        return not (self._running.gpu and self._running.fallback_reason)

    def finish(self, computed: Set[str], find_outputs: FindOutputs) -> None:
        self._counter.report(self._dispatcher)
        if self._reference is not None:
            self._reference.finish(computed, find_outputs)
