# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes, in ComfyUI, the inputs of a queued prompt that need a local model, such as a text encoder.

It runs on ComfyUI's execution thread, just before a sampler of the running prompt. The encoder is then loaded, and no
model is in use. It takes models only from the running prompt, so it never loads one.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import execution
import nodes

from . import graph
from .stamps import Stamps, run_now


@dataclasses.dataclass(frozen=True)
class Held:
    """The outputs of a node that a child needs."""

    outputs: list[Any]
    stamps: Stamps  # of the node and its ancestors, from before it ran
    is_ahead: bool  # it was computed for a queued prompt, so ComfyUI's cache lacks it

    def is_current(self, stamps: Stamps) -> bool:
        """Returns False if newer stamps show that one of its inputs has changed."""
        return all(stamps.get(digest, own) == own for digest, own in self.stamps.items())


class Unavailable(Exception):
    """A node needs a model that the running prompt has not loaded."""


class Evaluator:
    """Runs nodes of a queued prompt. It has the method of ComfyUI's ExecutionList that get_input_data calls."""

    def __init__(self, prompt: graph.Prompt, known: dict[str, list[Any]], prompt_id: str, node_id: str) -> None:
        """known has the outputs that need no computing, by node. Progress is shown at the running node_id."""
        self._prompt, self._outputs, self._context = prompt, dict(known), (prompt_id, node_id)

    def evaluate(self, root: str) -> list[Any]:
        missing = graph.ancestors(self._prompt, [root], lambda node: node in self._outputs)
        missing = [node for node in missing if node not in self._outputs]
        if any(_loads_model(self._prompt[node]) for node in missing):
            raise Unavailable
        for node in missing:
            self._outputs[node] = self._run(node)
        return self._outputs[root]

    def get_cache(self, source: str, _: str) -> Any:
        return execution.CacheEntry(ui=None, outputs=self._outputs[source])

    def _run(self, node: str) -> list[Any]:
        cls = nodes.NODE_CLASS_MAPPINGS[self._prompt[node]["class_type"]]
        inputs, _, v3_data = execution.get_input_data(self._prompt[node]["inputs"], cls, node, self)
        outputs, ui, expands, is_pending = run_now(execution.get_output_data(*self._context, cls(), inputs, v3_data=v3_data))
        if ui or expands or is_pending:
            raise Unavailable
        return list(outputs)


def _loads_model(node: dict[str, Any]) -> bool:
    """Returns whether a node makes an object without any linked input."""
    kinds = nodes.NODE_CLASS_MAPPINGS[node["class_type"]].RETURN_TYPES
    return not graph.links(node) and any(str(kind) not in graph.DATA_TYPES | graph.LIGHT_TYPES for kind in kinds)
