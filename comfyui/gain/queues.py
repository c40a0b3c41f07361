# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Adds up a queue: the prompts that ComfyUI runs without becoming idle."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Iterable

from ..prompts import graph
from . import keys, wording
from .baselines import Baselines
from .timing import PromptTime

COMFYUI = ""  # in place of a GPU's name: ComfyUI's own model
UNMEASURED = "ComfyUI alone has not been timed with this model, size and number of steps"


@dataclasses.dataclass(frozen=True)
class Summary:
    prompts: int
    seconds: float  # from the start of the first prompt to the end of the last one
    shares: dict[str, float]  # sampled prompts by GPU; a shared prompt counts in fractions
    alone_seconds: float | None  # None if there is an obstacle
    obstacle: str  # why there is no ratio


@dataclasses.dataclass
class _Queue:
    start: float
    prompts: int = 0
    obstacle: str = ""
    shares: dict[str, float] = dataclasses.field(default_factory=lambda: collections.defaultdict(float))
    runs: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)  # by NodeTime.key
    cluster_samplers: set[str] = dataclasses.field(default_factory=set)  # those keys that need a baseline
    max_seconds: dict[str, float] = dataclasses.field(default_factory=dict)  # by key: the shortest run in ComfyUI


class Queues:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.last: Summary | None = None  # of the latest queue with several prompts; any thread may read it
        self._clock, self._baselines, self._queue = clock, Baselines(), _Queue(0.0)
        self._waiting: set[str] = set()  # the ids of the prompts that were queued when the previous one ended
        self._cached: set[str] = set()  # the digests of the previous prompt's nodes

    def begin(
        self, prompt_id: str, prompt: graph.Prompt, outputs: Iterable[str], joins_others: bool = False
    ) -> PromptTime:
        """joins_others tells that another prompt is still in flight."""
        if prompt_id not in self._waiting and not joins_others:
            self._queue = _Queue(self._clock())
        return PromptTime(keys.describe_nodes(prompt, outputs), self._baselines, self._clock)

    def end(self, prompt: PromptTime, is_success: bool, waiting: set[str]) -> None:
        """waiting has the ids of the prompts that are queued or in flight. The queue has ended if it is empty."""
        queue, self._waiting = self._queue, waiting
        queue.prompts += 1
        if is_success:
            prompt.add_baselines()
            self._count(prompt)
        else:
            queue.obstacle = "a prompt failed or was cancelled"
        self._cached = {work.digest for work in prompt.works.values()}
        if not waiting:
            if queue.prompts > 1 and queue.shares:
                self.last = self._summarise()
            self._baselines.save()

    def discard(self) -> None:
        """Takes the place of end for a prompt whose time means nothing. The next prompt begins a new queue."""
        self._waiting = set()

    def _count(self, prompt: PromptTime) -> None:
        queue = self._queue
        if prompt.first_step_ahead is not None and prompt.first_step_ahead < queue.start:
            queue.obstacle = "an image was prepared before the queue began"
        for node in prompt.nodes.values():
            # Replaced loaders make a text encoder run again, although ComfyUI alone would have had its output.
            if node.only_loads or node.work.digest in self._cached and not node.is_sampler:
                continue
            key = node.key
            queue.runs[key] += 1
            if node.shares:
                queue.cluster_samplers.add(key)
            if not node.is_delegated:  # its baseline may include a wait for the user or for a web service
                queue.max_seconds[key] = min(node.seconds, queue.max_seconds.get(key, node.seconds))
        samplings = [
            shares for node in prompt.nodes.values() if node.is_sampler for shares in node.shares or [{COMFYUI: 1.0}]
        ]
        for shares in samplings:
            for name, share in shares.items():
                queue.shares[COMFYUI if name == wording.THIS_GPU else name] += share / len(samplings)

    def _summarise(self) -> Summary:
        queue = self._queue
        known = {key: seconds for key in queue.runs if (seconds := self._baselines.find(key))}
        alone = sum(
            queue.runs[key] * min(seconds, queue.max_seconds.get(key, seconds)) for key, seconds in known.items()
        )
        obstacle = queue.obstacle
        if not queue.cluster_samplers:
            obstacle = obstacle or "ComfyUI computed every prompt itself"
        elif not queue.cluster_samplers <= known.keys():
            obstacle = obstacle or UNMEASURED
        return Summary(
            queue.prompts, self._clock() - queue.start, dict(queue.shares), None if obstacle else alone, obstacle
        )
