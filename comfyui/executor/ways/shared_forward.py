# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI computes a prompt with its own models, and its partners' workers compute a part of each step."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Mapping, Set
from typing import Any

from ...comfy_internals.host import call_cache
from ...scheduler import events
from ...scheduler.placement.routes import Engine
from ...scheduler.queued import Inputs
from ...scheduler.timing.forecast import HERE
from ...scheduler.workers.job import Teams
from ..counting import Counter
from ..driver.dispatcher import Dispatcher
from ..local import Call
from ..reference import ReferenceRecorder
from ..running import RunningPrompt
from ..shared_steps import SharedSampling
from ..shared_tokens import SharedTokens
from .way import FindOutputs, Way


class SharedForward(Way):
    """A partner's failure needs no restart, because ComfyUI then computes that partner's part."""

    def __init__(self, dispatcher: Dispatcher, running: RunningPrompt, samplings: Mapping[str, SharedSampling]) -> None:
        """samplings has each sampler with a team."""
        super().__init__(dispatcher, running)
        self._samplings = samplings
        self._counter = Counter(is_on=False)
        self._reference: ReferenceRecorder | None = None

    def begin(self) -> None:
        self._counter = Counter.begin(self._dispatcher, self._item)
        self._dispatcher.post(events.TurnPlaced())
        teams = [sampling.team for sampling in self._samplings.values()]
        self._running.partners.update(partner.gpu for team in teams for partner in team.partners)
        self._reference = ReferenceRecorder.begin(self._dispatcher, self._running, True, self._list_token_teams())

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        with call_cache.handling(self._make_handler(node)), self._counter.counting():
            return await call(instance, inputs)

    def _make_handler(self, node: str) -> Callable[[call_cache.Call], Any] | None:
        sampling = self._samplings.get(node)
        if self._reference is None:
            return None if sampling is None else sampling.handle
        record = functools.partial(self._reference.handle, node)
        return record if sampling is None else functools.partial(sampling.handle, record=record)

    def describe_sampling(self, sampler: str) -> events.SamplingEnded:
        sampling = self._samplings.get(sampler)
        if sampling is None or not sampling.is_divided:
            return events.SamplingEnded(sampler, HERE, Engine.COMFYUI)
        return events.SamplingEnded(sampler, HERE, Engine.COMFYUI, sampling.team, sampling.has_replaced_partner)

    def list_remote_nodes(self) -> Collection[str]:
        return self._samplings.keys()

    def finish(self, computed: Set[str], find_outputs: FindOutputs) -> None:
        self._counter.report(self._dispatcher)
        if self._reference is not None:
            for node, sampling in self._samplings.items():
                if sampling.first_own_rows is not None:
                    self._reference.keep_only_rows(node, *sampling.first_own_rows)
            self._reference.finish(computed, find_outputs, self._list_token_teams(has_run=True))

    def _list_token_teams(self, has_run: bool = False) -> Teams:
        """With has_run, it returns only the teams that have computed their samplers' first calls."""
        by_tokens = ((node, each) for node, each in self._samplings.items() if isinstance(each, SharedTokens))
        return tuple((node, each.team) for node, each in by_tokens if each.has_divided_first_call or not has_run)
