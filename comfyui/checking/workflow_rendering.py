# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs and times the nodes of one rendering of a check, on ComfyUI's execution thread."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

from ..errors import ClusterError
from ..forwards.forward_cache import Send
from ..gain.steps import StepTimer
from ..lookahead.core.queued import Inputs, Outputs
from ..lookahead.driver.dispatcher import Dispatcher
from ..lookahead.executor import local
from ..lookahead.executor.local import Call, Evaluator
from ..lookahead.executor.replay import Replay
from ..node_classes import quality_timer
from ..prompts import graph
from ..remote import Request
from .workflow_measures import Times
from .workflow_plan import Repetition

TIMER_KEY = "check"


class Forwards(Replay):
    """Sends every forward to the cluster, and records which PCs the answers name."""

    def __init__(self, dispatcher: Dispatcher, gpu: str) -> None:
        super().__init__(dispatcher, None, gpu, " for the check")
        self.node = ""  # the running one
        self.pcs: dict[str, set[str]] = {}  # by node

    def run(self, request: Request, send: Send) -> list[torch.Tensor]:
        node, outputs = self.node, super().run(request, send)
        self.pcs.setdefault(node, set()).update(request.of.outcome.list_pcs())
        return outputs


class Rendering:
    """Has no fallback: an error of the cluster ends it. forwards is None for ComfyUI's own models."""

    def __init__(self, repetition: Repetition, forwards: Forwards | None = None) -> None:
        self.outputs: dict[str, Outputs] = {}  # of the nodes that have run
        self.repetition, self.forwards = repetition, forwards
        # For each node, it has the duration, and the loading time if the steps show it.
        self._seconds: dict[str, tuple[float, float | None]] = {}
        self._steps = StepTimer()  # of the running node
        self._start = 0.0

    def record_step(self, done: float, total: float) -> None:
        self._steps.record(time.perf_counter(), done, total)

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs, **options: Any) -> Any:
        """Returns the result of ComfyUI's get_output_data."""
        if self.forwards is not None:
            self.forwards.node = node
        self._start, self._steps = time.perf_counter(), StepTimer()
        result = await call(instance, inputs, **options)
        loading = self._steps.measure_loading(self._start) if node in self.repetition.samplers else None
        self._seconds[node] = time.perf_counter() - self._start, loading
        if not any(result[2:]):  # otherwise the executor has yet to finish the node
            self.outputs.setdefault(node, list(result[0]))
        return result

    def complete(
        self, prompt: graph.Prompt, make_call: Callable[[str], Call], find_input: Callable[[str], Outputs | None]
    ) -> tuple[list[Any], Times]:
        """Runs the missing nodes, and returns the images and times.

        find_input returns None for a node that must run.
        """

        def run(node: str) -> Outputs:
            def call(instance: Any, inputs: Inputs, **options: Any) -> Any:
                return self.run_node(node, make_call(node), instance, inputs, **options)

            local.run_now(
                Evaluator(
                    prompt, {}, call, lambda other: None if other == node else find(other), lambda *_: None
                ).evaluate(node)
            )
            if self.forwards is not None and not self.forwards.gpu and node in self.repetition.list_model_loaders():
                # It loads the replicas before the first reported step.
                self.outputs[node][0] = list(
                    quality_timer.TimeSampling().attach(self.outputs[node][0], [TIMER_KEY], [False])
                )
            return self.outputs[node]

        def find(node: str) -> Outputs:
            return self.outputs.get(node) or find_input(node) or run(node)

        last, socket = self.repetition.image
        images = find(last)[socket]
        self._verify_pcs()
        return images, self._sum_times(run)

    def _sum_times(self, run: Callable[[str], object]) -> Times:
        """A decoder or a sampler of one step runs a second time, because only that separates its loading."""
        times, repetition = Times(), self.repetition
        for node, (seconds, loading) in list(self._seconds.items()):
            if node in repetition.nodes - repetition.plan.sampled:
                times.loading += seconds
            elif node in repetition.nodes:
                if loading is None and repetition.uses_model(node):
                    run(node)
                    loading = max(0.0, seconds - self._seconds[node][0])
                times.loading += loading or 0.0
                if node in repetition.samplers:
                    times.sampling += seconds - (loading or 0.0)
                else:
                    times.decoding += seconds - (loading or 0.0)
        return times

    def list_sampling_pcs(self) -> list[str]:
        found = self.forwards.pcs if self.forwards else {}
        return sorted({pc for node in self.repetition.samplers for pc in found.get(node, ())})

    def list_local_nodes(self) -> list[str]:
        """Returns the nodes that have used a model without the cluster.

        An example is a decoder whose loader cannot be replaced.
        """
        remote = self.forwards.pcs if self.forwards else {}
        return [node for node in self.outputs if self.repetition.uses_model(node) and node not in remote]

    def _verify_pcs(self) -> None:
        if self.forwards is None:
            return
        if not self.list_sampling_pcs():
            raise ClusterError(
                "no step was computed on the cluster; check with a workflow that has ComfyUI's own sampler"
            )
        others = set().union(*self.forwards.pcs.values()) - {self.forwards.gpu}
        if self.forwards.gpu and others:
            raise ClusterError(f"{', '.join(sorted(others))} computed a part of the image; check again")
