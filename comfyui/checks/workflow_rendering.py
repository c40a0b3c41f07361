# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs and times the nodes of one rendering of a check, on ComfyUI's execution thread."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from ..errors import ClusterError
from ..executor import local
from ..executor.local import Call, Evaluator
from ..gain.steps import StepTimer
from ..nodes import quality_timer
from ..prompts import graph
from ..scheduler.queued import Inputs, Outputs
from ..split_model.forwards import outcome
from .workflow_measures import Times
from .workflow_plan import Repetition

TIMER_KEY = "check"


class Rendering:
    """Has no fallback: an error of the cluster ends it."""

    def __init__(self, repetition: Repetition, gpu: str | None = None) -> None:
        """gpu computes the split model. It is "" for all GPUs together, and None for ComfyUI's own models."""
        self.outputs: dict[str, Outputs] = {}  # of the nodes that have run
        self.repetition = repetition
        self._gpu = gpu
        self._pcs: dict[str, set[str]] = {}  # by node: those that the cluster's answers have named
        # For each node, it has the duration, and the loading time if the steps show it.
        self._seconds: dict[str, tuple[float, float | None]] = {}
        self._steps = StepTimer()  # of the running node
        self._start = 0.0

    def record_step(self, done: float, total: float) -> None:
        self._steps.record(time.perf_counter(), done, total)

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs, **options: Any) -> Any:
        """Returns the result of ComfyUI's get_output_data."""
        self._start, self._steps = time.perf_counter(), StepTimer()
        with outcome.collecting() as outcomes:
            result = await call(instance, inputs, **options)
        self._pcs.setdefault(node, set()).update(pc for each in outcomes for pc in each.list_pcs())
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
            if self._gpu == "" and node in self.repetition.list_model_loaders():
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
        return sorted({pc for node in self.repetition.samplers for pc in self._pcs.get(node, ())})

    def list_local_nodes(self) -> list[str]:
        """Returns the nodes that have used a model without the cluster.

        An example is a decoder whose loader cannot be replaced.
        """
        return [node for node in self.outputs if self.repetition.uses_model(node) and not self._pcs.get(node)]

    def _verify_pcs(self) -> None:
        if self._gpu is None:
            return
        if not self.list_sampling_pcs():
            raise ClusterError(
                "no step was computed on the cluster; check with a workflow that has ComfyUI's own sampler"
            )
        others = set().union(*self._pcs.values()) - {self._gpu}
        if self._gpu and others:
            raise ClusterError(f"{', '.join(sorted(others))} computed a part of the image; check again")
