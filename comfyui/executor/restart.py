# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The data that a prompt's second run needs from its first one. See docs/design/failures.md.

ComfyUI's cache alone cannot supply the finished nodes. It may evict them, their keys may depend on the route's loaders,
and --force-output-rerun ignores it. So the second run gets their results here, at the moment when they would run.
"""

from __future__ import annotations

import asyncio
import re
import textwrap
from collections.abc import Container, Iterator, Mapping
from typing import Any, NamedTuple

import comfy.model_management
import execution
import nodes

from ..cluster.endpoint import faults
from ..prompts import graph
from ..prompts.plan import Plan
from ..scheduler.placement.routes import Route
from ..scheduler.queued import Inputs, Queued
from ..scheduler.reasons import Reason
from ..workers.running.guard import logging_errors
from .local import Call, Unavailable

MAX_REASON_CHARACTERS = 200
SCALARS = (str, int, float, type(None))


class Restart(NamedTuple):
    route: Route | None  # Of the second run. It is None for ComfyUI's own models.
    cause: str  # The error that has ended the first run.


class FirstRun:
    """Records the nodes of a prompt's first run, and keeps them from running again in the second one."""

    def __init__(self, item: Queued, repeatable: Container[str]) -> None:
        """repeatable has the nodes that are known to have no side effects. It counts only for the builders."""
        self.builders = list_builders(item.plan, item.prompt)
        self.reused: set[str] = set()  # The nodes whose first results the second run has taken.
        self.keys: dict[str, Any] = {}  # Of ComfyUI's cache in the first run, by node. The method end sets them.
        self._item = item
        self._repeatable = repeatable
        self._called: set[str] = set()  # The nodes whose functions have returned, including those of expansions.
        self._results: dict[str, Any] = {}  # Of get_output_data, by node.

    async def record(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Runs a node. It leaves tensors to ComfyUI's cache, which must be able to evict them."""
        result = await call(instance, inputs)
        self._called.add(node)
        returned, _, expands, is_pending = result
        if is_pending:
            self._keep_when_done(node, instance, returned)
        else:
            self._keep(node, returned, expands)
        return result

    def _keep(self, node: str, outputs: Any, expands: bool) -> None:
        if expands or all(isinstance(value, SCALARS) for socket in outputs for value in socket):
            self._results[node] = outputs, {}, expands, False

    def _keep_when_done(self, node: str, instance: Any, returned: list[Any]) -> None:
        """Only the unfinished tasks of an asynchronous node refer to its results."""
        tasks = [each for each in returned if isinstance(each, asyncio.Task)]

        @logging_errors()
        def keep(_: object) -> None:
            if self.keys or not all(task.done() and not task.cancelled() and not task.exception() for task in tasks):
                return  # The first run has ended, or the node has no result.
            values = [each.result() if isinstance(each, asyncio.Task) else each for each in returned]
            outputs, _, expands = execution.get_output_from_returns(values, instance)
            self._keep(node, outputs, expands)

        for task in tasks:
            task.add_done_callback(keep)

    def find_obstacle(self) -> str:
        """Returns a clause if a second run would omit an output node that a cached node has expanded into, or ""."""
        for node, (results, _, expands, _) in self._results.items():
            if expands and any(added not in self._called for added in _list_added_outputs(results)):
                return f"{self._name(node)} has added an output node that has not run yet"
        return ""

    def find_unrepeatable_builder(self) -> str:
        """Returns a finished node that would build its model again with other loaders and must not, or ""."""
        return min((node for node in self.builders & self._called if not self._is_repeatable(node)), default="")

    def end(self, cache: Any, shown: Container[str], pending: Mapping[str, list[Any]]) -> None:
        """Takes the finished nodes' results from ComfyUI's cache, which must still have the first run's keys.

        shown has the nodes in the first run's history. pending has the tasks whose results ComfyUI has not taken, by
        node, so that the second run awaits the same request to a web service.
        """
        plan = self._item.plan
        self.keys = {node: cache.cache_key_set.get_data_key(node) for node in self._item.prompt}
        self._results.update({node: (tasks, {}, False, True) for node, tasks in pending.items()})
        for node in plan.digests:
            # An earlier prompt may have cached an output node that this one has yet to run or to show.
            is_due = plan.classes[node].is_output and node not in self._called and node not in shown
            if node in self.builders or self._is_repeatable(node) and node not in plan.sampled:
                self._results.pop(node, None)
            elif not is_due and node not in pending and (entry := cache.get_local(node)) is not None:
                self._results[node] = list(entry.outputs), {}, False, False

    def list_rekeyed(self, cache: Any) -> list[str]:
        """Returns the reused nodes whose results the second run has stored under other keys."""
        return [node for node in self.reused if cache.cache_key_set.get_data_key(node) != self.keys.get(node)]

    async def reuse(self, node: str, cause: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Returns a node's first result, or runs it. Raises Unavailable if it has finished and must not run again."""
        if node in self._results:
            self.reused.add(node)
            return self._results.pop(node)
        if node in self._called and not self._is_repeatable(node):
            raise self.refuse(node, cause)
        return await call(instance, inputs)

    def refuse(self, node: str, cause: str) -> Unavailable:
        """Returns the error of a prompt that cannot restart after a failure, because a node must not run again."""
        twice = Reason.WOULD_RUN_TWICE(node=self._name(node))
        return Unavailable(f"{cause}\n\ndistorch: The prompt cannot restart, because {twice}. Queue it again.")

    def _is_repeatable(self, node: str) -> bool:
        plan = self._item.plan
        kind = plan.classes.get(node)
        if kind is None or kind.is_output:
            return False
        # ComfyUI itself runs a builder again after an eviction. One with IS_CHANGED may count its runs.
        is_stable = not kind.may_change or node in self._repeatable
        is_known_builder = node in self.builders and is_stable and not kind.obstacle
        return kind.is_pure or node in plan.movable or is_known_builder

    def _name(self, node: str) -> str:
        """The id of a node of an expansion begins with its parent's."""
        prompt = self._item.prompt
        known = node if node in prompt else node.partition(".")[0]
        return graph.describe_node(prompt, known) if known in prompt else f"node {node}"


def list_builders(plan: Plan, prompt: graph.Prompt) -> set[str]:
    """Returns the replaceable loaders, and the nodes that make a model from theirs. Their outputs differ by route."""
    holders = {node for node, _ in plan.objects}
    builders = set(plan.movable)
    for node in plan.digests if plan.movable else ():  # Each node follows its ancestors.
        if node in holders and takes_model(plan, prompt[node], builders):
            builders.add(node)
    return builders


def takes_model(plan: Plan, node: graph.Node, sources: set[str]) -> bool:
    return any(link in plan.objects and link[0] in sources for link in graph.links(node).values())


def _list_added_outputs(results: list[tuple[graph.Prompt | None, Any]]) -> Iterator[str]:
    for expansion, _ in results:
        for node, value in (expansion or {}).items():
            if getattr(nodes.NODE_CLASS_MAPPINGS[value["class_type"]], "OUTPUT_NODE", False):
                yield node


def is_out_of_memory(error: Exception) -> bool:
    """Newer releases of ComfyUI also recognise the errors of CUDA's own allocator."""
    management = comfy.model_management
    return isinstance(error, management.OOM_EXCEPTION) or bool(getattr(management, "is_oom", lambda _: False)(error))


def describe_cause(error: Exception, gpu: str) -> str:
    """Omits the deployment's name and the advice that follows a cause, because the prompt restarts."""
    fault = faults.find_fault(error)
    if fault is not None and fault.stage == faults.PAUSED:
        return f"{gpu or 'a PC'} is paused"
    if fault is not None and fault.stage == faults.PLAN and gpu:  # A lost GPU leaves the deployment without a plan too.
        return f"{gpu} has left, or has too little free memory"
    cause = re.split(r"; |\. ", " ".join((fault.detail if fault else str(error)).split()))[0]
    if fault is not None and fault.node:
        cause = f"{fault.summary}: {cause}"
    return textwrap.shorten(cause, MAX_REASON_CHARACTERS) or type(error).__name__
