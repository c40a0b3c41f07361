# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets a child have the only copy of a pack's own type of model, if the RAM cannot hold two.

The loader of such a model reads all weights at once. So ComfyUI adopts that loader too, and gets proxies for its
outputs.
"""

from __future__ import annotations

import logging
from typing import Any

import nodes

from ...node_outputs.outputs import tracer
from ...prompts import graph
from ...scheduler.queued import Inputs
from ...scheduler.timing.pace import Change
from ...scheduler.workers.job import Job
from ..hardware import memory
from ..planning import files

log = logging.getLogger("distorch")


class SoleCopies:
    """The thread that prepares jobs calls choose, and ComfyUI's execution thread calls take_holders."""

    def __init__(self) -> None:
        self._loaders: dict[str, list[graph.Node]] = {}  # By GPU: those that only its child has run.

    def choose(self, job: Job) -> frozenset[str]:
        """Returns the loaders that ComfyUI skips for a job.

        A choice lasts for as long as the child keeps its models, because another one would load them again.
        """
        if job.pace.change is Change.FILES:
            self._loaders.pop(job.gpu, None)
        if not job.purpose.has_results:
            return frozenset()
        if job.is_guest:  # It has the RAM of another PC, and perhaps the only files.
            return job.own_plan.missing_loaders.intersection(job.cut.prompt)
        loaders = {
            node: job.cut.prompt[node] for node in sorted(job.own_plan.skippable_loaders & job.cut.prompt.keys())
        }
        is_loading = bool(loaders) and job.pace.change is Change.FILES
        if is_loading and job.is_only_user and _lacks_ram(2 * files.measure_models(*loaders.values())):
            self._loaders[job.gpu] = list(loaders.values())
            names = ", ".join(graph.describe_node(loaders, node) for node in loaders)
            log.info("distorch: only %s runs %s, because the RAM cannot hold a second copy", job.gpu, names)
        return frozenset(loaders if job.gpu in self._loaders else ())

    def take_holders(self, instance: Any, inputs: Inputs) -> list[str]:
        """Returns and forgets the GPUs whose children must end, because ComfyUI is about to run one of their loaders.

        The free RAM does not count, because such a child may only have begun to load.
        """
        if not self._loaders or tracer.IS_ANNOUNCED in getattr(instance, "__dict__", ()):
            return []
        named = files.list_references(tracer.list_visible(type(instance), inputs).values())
        holders = []
        for gpu, loaders in self._loaders.copy().items():
            same = (each for each in loaders if nodes.NODE_CLASS_MAPPINGS.get(each["class_type"]) is type(instance))
            if any(named & files.list_references(loader["inputs"].values()) for loader in same):
                self._loaders.pop(gpu, None)
                holders.append(gpu)
        return holders


def _lacks_ram(file_bytes: int) -> bool:
    return bool(memory.find_model_ram_shortage(file_bytes, is_static=True))
