# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI computes a prompt with its own models, and its partners' workers compute a part of each step."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Mapping, Set
from typing import Any

from ...comfy_internals.host import call_cache
from ...node_outputs.calls import tracking
from ...node_outputs.outputs import absent, tracer
from ...prompts import graph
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
from ..shared_node import SharedNode
from ..shared_tokens import SharedTokens
from .way import FindOutputs, Way


class SharedForward(Way):
    """A partner's failure needs no restart, because ComfyUI then computes that partner's part."""

    def __init__(
        self, dispatcher: Dispatcher, running: RunningPrompt, nodes: Mapping[str, SharedNode], find_outputs: FindOutputs
    ) -> None:
        """nodes has each sampler with a team."""
        super().__init__(dispatcher, running)
        self._nodes = nodes
        self._find_outputs = find_outputs
        self._counter = Counter(is_on=False)
        self._reference: ReferenceRecorder | None = None

    def begin(self) -> None:
        self._counter = Counter.begin(self._dispatcher, self._item)
        self._dispatcher.post(events.TurnPlaced())
        teams = [shared.team for shared in self._nodes.values()]
        self._running.partners.update(partner.gpu for team in teams for partner in team.partners)
        self._reference = ReferenceRecorder.begin(self._dispatcher, self._running, True, self._list_token_teams())

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        sharing: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if node in self._nodes:
            is_own = tracer.has_only_own_code(tracking.find_class(instance))
            sharing = self._nodes[node].running(await self._find_models(node, inputs), is_own)
        with sharing, call_cache.handling(self._make_handler(node)), self._counter.counting():
            return await call(instance, inputs)

    async def _find_models(self, node: str, inputs: Inputs) -> list[list[Any]]:
        """Returns the values of a sampler's Plan.model_links. One that ComfyUI's cache has evicted is empty."""
        given = {link: inputs[name] for name, link in graph.links(self._plan.prompt[node]).items() if name in inputs}
        found = {}
        for source, socket in self._plan.model_links[node]:
            outputs = None if (source, socket) in given else self._find_outputs(source)
            found[f"{source} {socket}"] = outputs[socket] if outputs else given.get((source, socket), [])
        return list((await absent.complete(found)).values())

    def _make_handler(self, node: str) -> Callable[[call_cache.Call], Any] | None:
        shared = self._nodes.get(node)
        if self._reference is None:
            return None if shared is None else shared.handle
        record = functools.partial(self._reference.handle, node)
        return record if shared is None else functools.partial(shared.handle, record=record)

    def describe_sampling(self, sampler: str) -> events.SamplingEnded:
        shared = self._nodes.get(sampler)
        if shared is None or not shared.is_divided:
            return events.SamplingEnded(sampler, HERE, Engine.COMFYUI)
        return events.SamplingEnded(
            sampler,
            HERE,
            Engine.COMFYUI,
            shared.team,
            shared.has_replaced_partner,
            has_whole_steps=shared.has_whole_steps,
        )

    def list_remote_nodes(self) -> Collection[str]:
        return self._nodes.keys()

    def finish(self, computed: Set[str], find_outputs: FindOutputs) -> None:
        self._counter.report(self._dispatcher)
        if self._reference is not None:
            for node, shared in self._nodes.items():
                if shared.first is not None and shared.first.first_own_rows is not None:
                    self._reference.keep_only_rows(node, *shared.first.first_own_rows)
            self._reference.finish(computed, find_outputs, self._list_token_teams(has_run=True))

    def _list_token_teams(self, has_run: bool = False) -> Teams:
        """With has_run, it returns only the teams that have computed their samplers' first calls."""

        def has_divided_first_call(shared: SharedNode) -> bool:
            return isinstance(shared.first, SharedTokens) and shared.first.has_divided_first_call

        by_tokens = ((node, each) for node, each in self._nodes.items() if each.team.divides_tokens)
        return tuple((node, each.team) for node, each in by_tokens if has_divided_first_call(each) or not has_run)
