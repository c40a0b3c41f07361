# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Continues a prompt on ComfyUI's own models if the cluster fails after its loaders were replaced.

The failed node starts again, and no finished node does. The nodes that built its models run with ComfyUI's loaders,
unless ComfyUI's cache has their outputs. A confined child has run all of these before, so they have no side effects.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import re
import textwrap
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import comfy.model_management
import execution

from ... import late
from ...endpoint import faults
from ...endpoint import state as endpoint_state
from ...prompts import graph
from ..core.queued import Inputs, Outputs, Queued
from .local import Evaluator, Unavailable
from .substitution import Substitution

log = logging.getLogger("distorch")

MAX_REASON_CHARACTERS = 200

Call = Callable[..., Awaitable[Any]]  # ComfyUI's get_output_data for the running node. It takes an instance and inputs.


class Fallback:
    def __init__(self, item: Queued, substitution: Substitution, cache: Any) -> None:
        self.reason = ""  # why the prompt has left the cluster
        self._item = item
        self._substitution = substitution
        self._cache = cache
        self._local: dict[str, Outputs] = {}  # by node: its outputs with ComfyUI's models
        # The builders of models need these outputs, and ComfyUI's cache may evict them.
        self._data: dict[str, Outputs] = {}
        objects = item.plan.objects
        moved = substitution.moved
        builders = {source for source, _ in objects if source in moved}
        self._wanted = {source for node in builders for source, _ in graph.links(item.prompt[node]).values()} - builders
        self._builders = builders

    async def run(self, node: str, call: Call, instance: Any, inputs: Inputs, left_out: Collection[str] = ()) -> Any:
        """Returns the result of get_output_data for a node. left_out are nodes that the child has failed to run."""
        result = None
        is_moved = node in self._substitution.moved
        if not is_moved or not self.reason and node not in left_out:
            try:
                with endpoint_state.waiter.disabled() if is_moved else contextlib.nullcontext():
                    result = await call(instance, inputs)
            except Exception as e:
                if not is_moved or isinstance(e, comfy.model_management.InterruptProcessingException):
                    raise
                self.reason = _describe_cause(e, self._substitution.placement.gpu)
                log.warning(
                    "distorch: %s continues on ComfyUI's own model: %s",
                    graph.describe_node(self._item.prompt, node),
                    self.reason,
                )
        if result is None:
            result = await self._run_locally(node, call, instance, inputs)
        if node in self._wanted and not any(result[2:]):
            self._data[node] = result[0]
        return result

    async def _run_locally(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        item = self._item
        self.reason = self.reason or "the child process could not run it"
        evaluator = Evaluator(
            item.prompt, item.extra_data, functools.partial(call, is_nested=True), self._find, self._keep
        )
        if (
            node in item.plan.moves
            or node in self._builders
            and self._find_copy(node) is not None
            and not item.plan.classes[node].is_output
        ):
            return await evaluator.evaluate(node), {}, False, False
        changed = dict(inputs)
        for name, (source, socket) in graph.links(item.prompt[node]).items():
            # ComfyUI passes (None,) for a lazy input that it has skipped.
            is_given = not isinstance(inputs.get(name, ()), tuple)
            if is_given and source in self._builders and (source, socket) in item.plan.objects:
                changed[name] = (await evaluator.evaluate(source))[socket]
        if node in item.plan.loaders:
            late.show(f"computed with ComfyUI's own model: {self.reason}")
        result = await call(instance, changed)
        if node in self._builders and not any(result[2:]):
            self._keep(node, changed, result[0])
        return result

    def _find_copy(self, node: str) -> Outputs | None:
        entry = self._cache.get_local(self._substitution.copies[node]) if node in self._substitution.copies else None
        return self._local.get(node) if entry is None else list(entry.outputs)

    def _find(self, node: str) -> Outputs | None:
        if node in self._builders or node in self._item.plan.moves and node in self._substitution.moved:
            return self._find_copy(node)
        entry = self._cache.get_local(node)
        found = self._data.get(node) if entry is None else list(entry.outputs)
        if found is None and not self._item.plan.classes[node].is_pure:
            raise Unavailable(
                f"{graph.describe_node(self._item.prompt, node)} would have to run again; queue the prompt again"
            )
        return found

    def _keep(self, node: str, _: Inputs, outputs: Outputs) -> None:
        """Stores a loader's models for the next prompt too. Other nodes may have had data that the cluster computed."""
        self._local[node] = outputs
        if node in self._item.plan.moves and node in self._substitution.copies:
            self._cache.set_local(self._substitution.copies[node], execution.CacheEntry(ui=None, outputs=outputs))


def _describe_cause(error: Exception, gpu: str) -> str:
    """Omits the deployment's name and the advice that follows a cause, because the prompt continues."""
    fault = faults.find_fault(error)
    if fault is not None and fault.stage == faults.PAUSED:
        return f"{gpu or 'a PC'} is paused"
    if fault is not None and fault.stage == faults.PLAN and gpu:  # A lost GPU leaves the deployment without a plan too.
        return f"{gpu} has left, or has too little free memory"
    cause = re.split(r"; |\. ", " ".join((fault.detail if fault else str(error)).split()))[0]
    if fault is not None and fault.node:
        cause = f"{fault.summary}: {cause}"
    return textwrap.shorten(cause, MAX_REASON_CHARACTERS) or type(error).__name__
