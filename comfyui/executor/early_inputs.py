# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes the data that a job needs from ComfyUI, before the turn of the nodes that make it."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Collection, Mapping

import comfy.model_management
import execution

from ..prompts import graph
from ..scheduler import actions, events
from ..scheduler.placement import reuse
from ..scheduler.queued import Held, Inputs, Outputs, Queued
from ..scheduler.state import State
from ..workers.planning import files
from . import local
from .driver.dispatcher import Dispatcher
from .local import Evaluator, Unavailable

log = logging.getLogger("distorch")


class EarlyInputs:
    """It runs nodes on ComfyUI's execution thread, during the turn of one prompt."""

    def __init__(self, dispatcher: Dispatcher, running: Queued, find_cached: Callable[[str], Outputs | None]) -> None:
        """find_cached returns the outputs that ComfyUI's cache has for a node of the running prompt."""
        self._dispatcher = dispatcher
        self._running = running
        self._find_cached = find_cached

    @property
    def _held(self) -> Mapping[str, Held]:
        return self._dispatcher.query(lambda state: state.held)

    def find_result(self, node: str, inputs: Inputs) -> Outputs | None:
        """Returns the outputs of a running prompt's node if it has run early or in an earlier prompt."""
        held = self._held.get(self._running.plan.digests.get(node, ""))
        if held is None:
            return None
        if held.is_reused:  # The core has checked it. A check and Run on must compute on their own GPUs.
            return None if self._running.run_on else local.copy_data(held.outputs)
        return held.outputs if local.is_current(held, self._running.prompt[node], inputs) else None

    def keep_result(self, node: str, outputs: Outputs) -> None:
        """Gives the core a copy of the outputs of a node that has just run, if a later prompt could continue them."""
        is_kept = self._dispatcher.query(lambda state: reuse.is_kept(state, self._running, node))
        if held := local.make_reusable(outputs, reuse.MAX_NODE_BYTES) if is_kept else None:
            self._dispatcher.post(events.OutputsHeld({self._running.plan.digests[node]: held}, are_copies=True))

    def compute_own(self, nodes: Collection[str]) -> None:
        """Runs the nodes whose data the running prompt's job needs before it can start."""
        try:
            self._compute(self._running, nodes, next(iter(self._running.plan.loaders)))
        except comfy.model_management.InterruptProcessingException:
            comfy.model_management.interrupt_current_processing()  # The caller's next round takes the flag.

    def compute_queued(self, sampler: str) -> None:
        """Is called before a sampler of the running prompt, so that other GPUs can start the next prompts meanwhile."""
        try:
            self._dispatcher.read_queue()  # The planning thread may be waiting for the cluster.
            for item in self._dispatcher.ask(events.SamplingBegan(), actions.ComputeInputs).items:
                missing = self._dispatcher.query(functools.partial(State.list_missing_inputs, item=item))
                self._compute(item, missing, sampler)
        except comfy.model_management.InterruptProcessingException:
            comfy.model_management.interrupt_current_processing()  # The sampler reports it.
        except Exception:  # ComfyUI would report it as an error of the running sampler.
            log.exception("distorch: cannot prepare the queued prompts; ComfyUI computes them itself")

    def _hold(self, item: Queued, node: str, held: Held) -> None:
        self._dispatcher.post(events.OutputsHeld({item.plan.digests[node]: held}, is_of_running=False))

    def _compute(self, item: Queued, nodes: Collection[str], sampler: str) -> None:
        """Runs some of a prompt's nodes that no child can. A model that they need is loaded, and none is in use."""
        call = functools.partial(execution.get_output_data, local.NO_PROMPT, sampler)
        evaluator = Evaluator(
            item.prompt, {}, call, functools.partial(self._find_known, item), functools.partial(self._keep, item)
        )
        for node in nodes:
            reason = f"the output of {graph.describe_node(item.prompt, node)} is not plain data"
            try:
                outputs = local.run_now(evaluator.evaluate(node))
                held = self._held.get(item.plan.digests[node])
                if held is None or not item.plan.input_sockets[node] <= (held.sockets or frozenset()):
                    self._hold(item, node, local.make_held(outputs, item.plan.input_sockets[node]))
            except Unavailable as e:
                reason = str(e)
            except comfy.model_management.InterruptProcessingException:
                raise
            except Exception as e:  # ComfyUI reports the error at the prompt's turn
                reason = f"{graph.describe_node(item.prompt, node)} failed before its turn ({e!r})"
            self._dispatcher.post(events.InputUnavailable(item, node, reason))  # The core knows if it has arrived.

    def _find_known(self, item: Queued, node: str) -> Outputs | None:
        digest = item.plan.digests[node]
        kind = item.plan.classes[node]
        twin = next((own for own, known in self._running.plan.digests.items() if known == digest), None)
        if twin is not None and (outputs := self._find_cached(twin)) is not None:
            return outputs
        if held := self._held.get(digest):
            return held.outputs
        if not kind.is_pure:
            raise Unavailable(item.describe_impure(node))
        name = graph.describe_node(item.prompt, node)
        sources = graph.links(item.prompt[node]).values()
        if any(source == node for source, _ in item.plan.objects) and item.plan.objects.isdisjoint(sources):
            raise Unavailable(f"{name} loads a model that ComfyUI has not loaded yet")
        return None

    def _keep(self, item: Queued, node: str, inputs: Inputs, outputs: Outputs) -> None:
        """Keeps the work of a model, and the job's inputs. So a text is encoded once, and an upload is read once."""
        value = item.prompt[node]
        kind = item.plan.classes[node]
        uses_model = not item.plan.objects.isdisjoint(graph.links(value).values())
        if (uses_model or node in item.plan.input_sockets) and not kind.may_change and not kind.is_output:
            is_shareable = node in item.plan.shareable
            sockets = local.find_data_sockets(outputs) if is_shareable else None
            self._hold(item, node, Held(outputs, sockets, inputs, files.stamp(value)))
