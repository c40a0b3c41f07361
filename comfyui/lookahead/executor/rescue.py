# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Continues a prompt on other GPUs after ComfyUI's GPU has run out of memory. It is fallback.py in reverse.

The failed node starts again with the cluster's models, and so do the later samplers and decoders. The nodes that build
their models and encode their texts run again too, so that the image is the one that these GPUs would make alone.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any

import comfy.model_management

from ...errors import ClusterError
from ...forwards import state as forwards_state
from ...prompts import graph
from ...prompts.moves import place_loader
from ...prompts.plan import INPUT_NODE, replace_loader
from ..core import actions, events
from ..core.placement.routes import Route, name_place
from ..core.queued import Inputs, Outputs
from ..driver.dispatcher import Dispatcher
from . import local
from .fallback import Call
from .local import Evaluator, Unavailable
from .running import RunningPrompt


class Rescue:
    def __init__(self, dispatcher: Dispatcher, running: RunningPrompt, cache: Any) -> None:
        self.route: Route | None = None  # It is set once the prompt has left ComfyUI's GPU.
        self._dispatcher = dispatcher
        self._running = running
        self._item = running.item
        self._plan = running.item.plan
        self._cache = cache
        self._prompt: graph.Prompt = {}  # With the cluster's loaders.
        self._outputs: dict[str, Outputs] = {}  # Of the nodes that have run with those.

    @functools.cached_property
    def _derived(self) -> frozenset[str]:
        """The replaceable loaders, and the nodes whose models or encodings come from them."""
        plan = self._plan
        derived: set[str] = set()
        for node, value in plan.child_prompt.items():  # Each node follows its ancestors.
            if value["class_type"] == INPUT_NODE:
                continue
            sources = [link for link in graph.links(value).values() if link[0] in derived]
            is_repeatable = node not in plan.sampled and plan.classes[node].is_pure
            if node in plan.moves or sources and (is_repeatable or self._returns_model(node)):
                derived.add(node)
        return frozenset(derived)

    def _returns_model(self, node: str) -> bool:
        return any(source == node for source, _ in self._plan.objects | self._plan.unused_objects)

    def _list_derived_inputs(self, node: str) -> dict[str, graph.Link]:
        value = self._item.prompt.get(node)  # A node that another one has expanded into is not in the prompt.
        return {name: link for name, link in graph.links(value).items() if link[0] in self._derived} if value else {}

    def has_moved(self, node: str) -> bool:
        return self.route is not None and node in self._plan.targets and not self._find_obstacle(node)

    def _find_obstacle(self, node: str) -> str:
        name = graph.describe_node(self._item.prompt, node)
        if self._plan.agent_obstacle:
            return self._plan.agent_obstacle
        if self._returns_model(node):
            return f"{name} passes its model on"
        return "" if node in self._plan.child_prompt else f"{name} runs only in ComfyUI"

    async def run(
        self, node: str, run_here: Callable[[], Awaitable[Any]], call: Call, instance: Any, inputs: Inputs
    ) -> Any:
        """Returns the result of get_output_data for a node. run_here computes it in the way that the prompt began."""
        if self.has_moved(node):
            return await self._run_elsewhere(node, call, instance, inputs)
        try:
            return await run_here()
        except Exception as error:
            uses_model = not self._plan.objects.isdisjoint(self._list_derived_inputs(node).values())
            if not uses_model or not _is_out_of_memory(error):
                raise
            reply = self._dispatcher.await_route(functools.partial(events.MemoryExhausted, self._find_obstacle(node)))
            if isinstance(reply, actions.Refusal):
                if not reply.text:
                    raise
                raise comfy.model_management.OOM_EXCEPTION(f"{error}\n\ndistorch: {reply.text}") from error
            message = str(error)
        self._leave_gpu(reply.route, reply.excludes)  # The error's frames have held the node's tensors until here.
        try:
            return await self._run_elsewhere(node, call, instance, inputs)
        except (ClusterError, Unavailable, comfy.model_management.OOM_EXCEPTION) as error:
            text = f"It could not continue on {name_place(reply.route.place)} either: {error}"
            raise comfy.model_management.OOM_EXCEPTION(f"{message}\n\ndistorch: {text}") from error

    def _leave_gpu(self, route: Route, excludes: tuple[str, ...]) -> None:
        prompt = self._item.prompt
        moves = {node: move for node, move in self._plan.moves.items() if node in self._derived}
        self._prompt = {node: replace_loader(prompt, node, moves) for node in self._plan.digests}
        self._prompt.update({node: place_loader(self._prompt[node], excludes, not route.gpu) for node in moves})
        self._outputs = {}
        self._running.times.is_substituted = True
        self._running.is_rescued = True
        self.route = route
        forwards_state.forward_cache.handler = None
        local.release_buffers()
        comfy.model_management.unload_all_models()
        self._dispatcher.effects.await_freed_gpus()

    async def _run_elsewhere(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        nested = functools.partial(call, is_nested=True)
        evaluator = Evaluator(self._prompt, self._item.extra_data, nested, self._find, self._keep)
        changed = dict(inputs)
        for name, (source, socket) in self._list_derived_inputs(node).items():
            if not isinstance(inputs.get(name, ()), tuple):  # ComfyUI passes (None,) for a skipped lazy input.
                changed[name] = (await evaluator.evaluate(source))[socket]
        result = await call(instance, changed)
        if not any(result[2:]):
            self._keep(node, changed, result[0])
        return result

    def _find(self, node: str) -> Outputs | None:
        if node in self._outputs or node in self._derived:
            return self._outputs.get(node)
        if (entry := self._cache.get_local(node)) is not None:
            return list(entry.outputs)
        if node in self._plan.sampled or not self._plan.classes[node].is_pure:
            raise Unavailable(f"{graph.describe_node(self._item.prompt, node)} would have to run again")
        return None

    def _keep(self, node: str, _: Inputs, outputs: Outputs) -> None:
        if node in self._derived:
            self._outputs[node] = outputs


def _is_out_of_memory(error: Exception) -> bool:
    """Newer releases of ComfyUI also recognise the errors of CUDA's own allocator."""
    management = comfy.model_management
    return isinstance(error, management.OOM_EXCEPTION) or bool(getattr(management, "is_oom", lambda _: False)(error))
