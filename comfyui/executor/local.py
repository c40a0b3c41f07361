# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs nodes with ComfyUI's own models outside its executor's order, on its execution thread.

That happens for a queued prompt whose job needs an upload's data, and for Check with my workflow.
"""

from __future__ import annotations

import contextlib
import dataclasses
import sys
import types
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from typing import Any

import comfy.model_management
import execution
import nodes
import torch
from comfy_execution.graph import DynamicPrompt, get_input_info

from ..comfy_internals.host import values
from ..prompts import graph
from ..scheduler.queued import Held, Inputs, Outputs
from ..workers.hardware import memory
from ..workers.planning import catalog, files

# The prompt id of a node that runs outside its turn. Other packs must not add it to the running prompt's metadata.
NO_PROMPT = None

Call = Callable[..., Awaitable[Any]]  # ComfyUI's get_output_data for one node. It takes an instance and inputs.


class Unavailable(Exception):
    """A node cannot run outside its turn, or a second time. The text names the node."""


def is_current(held: Held, node: graph.Node, inputs: Inputs) -> bool:
    """Returns whether a node that ran early would compute the same at its turn.

    That requires the same models, data and files.
    """
    if held.inputs is None or not all(_is_same(held.inputs.get(name), inputs.get(name)) for name in node["inputs"]):
        return False
    return held.stamps == files.stamp(node)


def find_data_sockets(outputs: Outputs) -> frozenset[int]:
    return frozenset(socket for socket, found in enumerate(outputs) if values.is_data(found))


def make_held(outputs: Outputs, needed: Collection[int]) -> Held:
    """Returns outputs for a child. A needed socket may have a lazy mapping, such as a video's sound, which it reads."""
    plain = list(outputs)
    for socket in needed:
        with contextlib.suppress(Exception):  # ComfyUI reports the error when a node reads that value.
            plain[socket] = [dict(value) if _is_lazy_mapping(value) else value for value in outputs[socket]]
    return Held(plain, find_data_sockets(plain))


def copy_data(outputs: Outputs) -> Outputs:
    """Returns outputs that share no memory with the original. The copy of a slice has only that slice's values."""
    reader = values.Reader(values.count_bytes(outputs))
    values.write(outputs, types.SimpleNamespace(write=reader.feed))  # type: ignore[arg-type]
    copied: Outputs = reader.decode(comfy.model_management.get_torch_device())
    return copied


def make_reusable(outputs: Outputs, max_bytes: int) -> Held | None:
    """Returns a copy of outputs for later prompts. It is None for objects, large data, and data that stays on a GPU."""
    if comfy.model_management.intermediate_device().type != "cpu" or not values.is_data(outputs):
        return None
    size = values.count_bytes(outputs)
    return Held(copy_data(outputs), frozenset(range(len(outputs))), copied_bytes=size) if size <= max_bytes else None


def _is_lazy_mapping(value: Any) -> bool:
    return isinstance(value, Mapping) and not isinstance(value, dict)


def _is_same(a: Any, b: Any) -> bool:
    if a is b or type(a) is not type(b):
        return a is b
    if isinstance(a, torch.Tensor):
        return (a.dtype, a.device) == (b.dtype, b.device) and torch.equal(a, b)
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(_is_same(value, b[key]) for key, value in a.items())
    if isinstance(a, (list, tuple)):
        return len(a) == len(b) and all(map(_is_same, a, b))
    return isinstance(a, (str, int, float)) and a == b


def run_now(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Returns the result of a coroutine that never suspends. Unlike asyncio.run, it works inside an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    raise RuntimeError("the node is asynchronous")


@dataclasses.dataclass
class Evaluator:
    """Runs nodes of a prompt. It has the method of ComfyUI's ExecutionList that get_input_data calls."""

    prompt: graph.Prompt
    extra_data: dict[str, Any]
    call: Call
    find: Callable[[str], Outputs | None]  # returns outputs that need no computing, or raises Unavailable
    keep: Callable[[str, Inputs, Outputs], None]  # gets each node that has run
    _outputs: dict[str, Outputs] = dataclasses.field(default_factory=dict)

    async def evaluate(self, node: str) -> Outputs:
        if node not in self._outputs:
            known = self.find(node)
            self._outputs[node] = await self._run(node) if known is None else known
        return self._outputs[node]

    def get_cache(self, source: str, _: str) -> Any:
        return execution.CacheEntry(ui=None, outputs=self._outputs[source]) if source in self._outputs else None

    async def _run(self, node: str) -> Outputs:
        value = self.prompt[node]
        cls = nodes.NODE_CLASS_MAPPINGS[value["class_type"]]
        sources = graph.links(value)
        instance = cls()
        is_lazy = catalog.overrides(cls, "check_lazy_status")
        wanted = [name for name in sources if not is_lazy or not (get_input_info(cls, name)[2] or {}).get("lazy")]
        while True:
            for name in wanted:
                await self.evaluate(sources[name][0])
            inputs, missing, v3_data = execution.get_input_data(
                value["inputs"], cls, node, self, DynamicPrompt(self.prompt), self.extra_data
            )
            asked = await _ask_for_inputs(node, instance, inputs, v3_data) if is_lazy else []
            if not (wanted := [name for name in asked if name in missing and sources[name][0] not in self._outputs]):
                break
        try:
            outputs, _, expands, is_pending = await self.call(instance, inputs, v3_data=v3_data)
        finally:
            release_buffers()
        if expands or is_pending:
            raise Unavailable(f"{graph.describe_node(self.prompt, node)} needs ComfyUI's executor")
        self.keep(node, inputs, outputs)
        return list(outputs)


async def _ask_for_inputs(node: str, instance: Any, inputs: Inputs, v3_data: Any) -> list[str]:
    """Returns the inputs that a lazy node needs next, so that a disabled branch never runs."""
    given = {**v3_data, "create_dynamic_tuple": True}
    answers = await execution._async_map_node_over_list("", node, instance, inputs, "check_lazy_status", v3_data=given)
    return [name for names in answers if isinstance(names, list) for name in names if isinstance(name, str)]


def release_buffers() -> None:
    """Does what ComfyUI does after each node. Its buffers and temporary models would otherwise occupy the GPU."""
    if memory.has_dynamic_vram():
        # The prefetch queues use the buffers, so they end first.
        getattr(sys.modules.get("comfy.model_prefetch"), "cleanup_prefetch_queues", lambda: None)()
        getattr(comfy.model_management, "reset_cast_buffers", lambda: None)()
    getattr(comfy.model_management, "cleanup_ephemeral_models", lambda: None)()
