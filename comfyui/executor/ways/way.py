# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The interface of a way, and the handling of a lack of memory, which is the same for all ways."""

from __future__ import annotations

import abc
import functools
from collections.abc import Callable, Collection, Set
from typing import Any

import comfy.model_management

from ...errors import ClusterError
from ...prompts.plan import MissingFile
from ...scheduler import actions, events
from ...scheduler.placement import explanations, situations
from ...scheduler.placement.routes import name_place
from ...scheduler.queued import Inputs, Outputs
from ...scheduler.reasons import Reason
from .. import restart
from ..driver.dispatcher import Dispatcher
from ..local import Call
from ..restart import Restart
from ..running import RunningPrompt
from ..substitution import Substitution

FindOutputs = Callable[[str], Outputs | None]  # It returns the outputs that ComfyUI's cache has for a node.


class Way(abc.ABC):
    """Computes the nodes of one run of a prompt. Only ComfyUI's execution thread uses it."""

    substitution: Substitution | None = None  # It is None if ComfyUI runs the user's prompt.

    def __init__(self, dispatcher: Dispatcher, running: RunningPrompt) -> None:
        self._dispatcher = dispatcher
        self._running = running
        self._item = running.item
        self._plan = running.item.plan
        self._earlier = running.restart  # It is set in the second run.

    @abc.abstractmethod
    def begin(self) -> None:
        """Tells the core where the prompt is computed. It is called once, before the first node."""

    @abc.abstractmethod
    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        """Returns the result of ComfyUI's get_output_data."""

    @abc.abstractmethod
    def describe_sampling(self, sampler: str) -> events.SamplingEnded:
        """Returns the place and the engine that have computed a sampler."""

    @abc.abstractmethod
    def list_remote_nodes(self) -> Collection[str]:
        """Returns the nodes whose results another GPU may have computed, wholly or in part."""

    @property
    def reports_steps(self) -> bool:
        """Whether the core learns a speed from the steps that ComfyUI's progress bars show."""
        return True

    @property
    def fallback_reason(self) -> str:
        """Why ComfyUI's own models have taken over from another GPU, or ""."""
        return self._running.fallback_reason

    def finish(self, computed: Set[str], find_outputs: FindOutputs) -> None:
        """Is called after the prompt's success. computed has the nodes that have run at their turn."""
        return

    def end(self) -> None:
        """Drops its references to values of nodes. A finished turn stays in memory until a full garbage collection."""
        return

    def explain_unused_file(self, file: MissingFile) -> str:
        """Returns a clause on why ComfyUI must load a file that a guest could, or ""."""
        if not self._plan.needs_guest:
            return ""
        return self._dispatcher.query(lambda state: explanations.explain_unused_pcs(state, self._plan, file.pcs))

    def choose_restart(self, node: str, error: Exception) -> Restart | None:
        """Returns None if a node's error fails the prompt. It raises a new error if it has advice to add."""
        is_full = restart.is_out_of_memory(error)
        earlier = self._earlier
        if earlier is not None and earlier.route is not None and (is_full or isinstance(error, ClusterError)):
            text = f"It could not restart on {name_place(earlier.route.place)} either: {error}"
            raise comfy.model_management.OOM_EXCEPTION(f"{earlier.cause}\n\ndistorch: {text}") from error
        first_run = self._running.first_run
        if not is_full or not first_run.reruns.takes_built_model(node) or self._running.route.is_required:
            return None
        obstacle = Reason.HAS_RESTARTED() if earlier else first_run.find_obstacle()
        reply = self._dispatcher.await_route(functools.partial(events.MemoryExhausted, obstacle, node=node))
        if isinstance(reply, actions.RouteChosen):
            return Restart(reply.route, str(error))
        if reply.text:
            raise comfy.model_management.OOM_EXCEPTION(f"{error}\n\ndistorch: {reply.text}") from error
        return None

    def _describe_repetition(self, placement: actions.Placement) -> str:
        """Returns the end of the line that names the GPU that has computed in ComfyUI's place."""
        if not self._plan.loaders.keys() <= placement.on_cluster:  # Run on would compute all samplers there.
            return "another sampler of this prompt ran elsewhere"
        if self._dispatcher.query(lambda state: situations.is_automatic(state, self._item)):
            return "the same seed returns there"
        return f'to repeat it, open its workflow and press "Run on {placement.gpu}" in the distorch tab'
