# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Times the nodes of one prompt. All times are seconds of the caller's clock."""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import logging
import math
import re
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any, NamedTuple

from ..prompts import graph
from . import keys
from .baselines import Baselines
from .steps import StepTimer

log = logging.getLogger("distorch")

MODEL_INPUTS = re.compile("model|guider|.*pipe")

_RUNNING: contextvars.ContextVar[tuple[NodeTime, Baselines] | None] = contextvars.ContextVar(
    "distorch_node", default=None
)


class ClusterRun(NamedTuple):
    """The facts that the answers of one sampling on the cluster have reported."""

    gpus: tuple[str, ...] = ()
    shares: str = ""  # each GPU's part of the tokens, if the result depends on that
    kernel_note: str = ""  # names the workflow's kernels that the cluster has replaced


class Report(NamedTuple):
    """A finished sampling in which other GPUs have taken part."""

    gpus: tuple[str, ...]  # named for the user
    seconds: float
    notices: tuple[str, ...]  # the lines above the sentence about it
    alone_seconds: float | None  # the baseline; None if there is no ratio


@dataclasses.dataclass
class NodeTime:
    work: keys.Work
    sizes: list[list[int]]
    takes_model: bool
    is_delegated: bool  # the cluster or an earlier turn may have done its work
    start: float
    seconds: float = 0.0
    steps: StepTimer = dataclasses.field(default_factory=StepTimer)
    shares: list[Mapping[str, float]] = dataclasses.field(default_factory=list)  # of each sampling on the cluster
    describe_run: Callable[[], ClusterRun] = ClusterRun  # See follow_run.
    place: str = ""  # See PromptTime.
    family: str = ""  # See keys.name_family.
    reports: list[Report] | None = None  # None unless the prompt's record gives the line below this node

    @property
    def key(self) -> str:
        return graph.digest([self.work.key, self.sizes, self.steps.samplings])

    @property
    def is_sampler(self) -> bool:
        return bool(self.steps.samplings or self.shares)

    def describe_work(self) -> str:
        """Returns a text such as "Flux, 1x16x128x128, 20 steps". It has no name that the user has chosen."""
        size = "x".join(map(str, max(self.sizes, key=math.prod, default=())))
        count = sum(self.steps.samplings)
        steps = f"{count} step{'s' * (count > 1)}" if count else ""
        return ", ".join(filter(None, (self.family, size, steps)))

    @property
    def only_loads(self) -> bool:
        return (self.work.is_loader or self.work.names_file) and not self.is_sampler


def follow_run(describe: Callable[[], ClusterRun]) -> None:
    """Gives the running node a function that describes its present run on the cluster."""
    if (running := _RUNNING.get()) is not None:
        running[0].describe_run = describe


def read_place() -> str:
    """Returns PromptTime.place for the running node."""
    running = _RUNNING.get()
    return running[0].place if running else ""


def record_sampling(shares: Mapping[str, float]) -> float | None:
    """Records each PC's fraction of a sampling that the running node has finished. Returns its baseline, or None."""
    if (running := _RUNNING.get()) is None:
        return None
    node, baselines = running
    node.shares.append(shares)
    node.is_delegated = True
    return baselines.find(node.key) if len(node.steps.samplings) == len(node.shares) == 1 else None


def keep_report(report: Report) -> bool:
    """Keeps a report for the record of the running node's prompt. Returns False if that node has no record."""
    running = _RUNNING.get()
    if running is None or running[0].reports is None:
        return False
    running[0].reports.append(report)
    return True


class PromptTime:
    def __init__(self, works: dict[str, keys.Work], baselines: Baselines, clock: Callable[[], float]) -> None:
        self.works, self._baselines, self._clock = works, baselines, clock
        self.nodes: dict[str, NodeTime] = {}  # that have started; a cached node never does
        self.is_substituted = False  # Use my other GPUs has replaced its loaders
        self.place = ""  # a remark for its samplings, if its split model is on one other GPU
        self.recorded_nodes: Container[str] = ()  # See NodeTime.reports.
        self.first_step_ahead: float | None = None  # the time, if another PC has sampled it ahead

    @property
    def is_cold(self) -> bool:
        """Whether a loader has run. The nodes that use its model then include reading and moving the weights."""
        return any(node.work.is_loader for node in self.nodes.values())

    @property
    def has_sampled_only_in_comfyui(self) -> bool:
        nodes = self.nodes.values()
        return any(node.is_sampler for node in nodes) and not any(node.shares for node in nodes)

    @contextlib.contextmanager
    def timing(self, name: str, inputs: dict[str, Any], uses_model: bool, is_precomputed: bool) -> Iterator[None]:
        """Surrounds the call of a node. A node that another one has expanded into is not timed."""
        if (work := self.works.get(name)) is None:
            yield
            return
        try:
            sizes, family = keys.list_sizes(inputs), keys.name_family(inputs)
        except Exception as e:  # another pack's value may be any object
            log.debug("distorch: cannot read the input sizes of node %s: %r", name, e)
            sizes, family, work = [], "", work._replace(key=work.digest)
        is_delegated = is_precomputed or uses_model and (self.is_substituted or work.uses_cluster)
        node = self.nodes[name] = NodeTime(
            work, sizes, any(map(MODEL_INPUTS.fullmatch, inputs)), is_delegated, self._clock(), place=self.place
        )
        node.family = family
        node.reports = [] if name in self.recorded_nodes else None
        token = _RUNNING.set((node, self._baselines))
        try:
            yield
        finally:
            _RUNNING.reset(token)
            node.seconds = self._clock() - node.start

    def record_step(self, name: str, done: float, total: float) -> None:
        node = self.nodes.get(name)
        if node is not None and node.takes_model and done > 0:
            node.steps.record(self._clock(), done, total)

    def describe_run(self, name: str) -> ClusterRun:
        return self.nodes[name].describe_run() if name in self.nodes else ClusterRun()

    def add_baselines(self) -> None:
        """Stores the times of the nodes that ComfyUI computed alone. Call it only for a prompt that has succeeded."""
        is_cold = self.is_cold
        for node in self.nodes.values():
            if self.is_substituted or node.work.uses_cluster or node.is_delegated or node.only_loads:
                continue
            if (seconds := node.steps.measure_sampling(node.seconds)) is not None:
                self._baselines.add(node.key, seconds)
            elif (not node.is_sampler or self._baselines.note_run(node.key)) and not is_cold:
                self._baselines.add(node.key, node.seconds)

    def compare_delegated(self) -> tuple[float, float] | None:
        """Returns how long ComfyUI spent on the delegated nodes, and their baselines.

        It returns None for a cold prompt, and if no sampler has a baseline.
        """
        found = [(node, self._baselines.find(node.key)) for node in self.nodes.values() if node.is_delegated]
        known = [(node, alone) for node, alone in found if alone is not None]
        if self.is_cold or not any(node.is_sampler for node, _ in known):
            return None
        return sum(node.seconds for node, _ in known), sum(alone for _, alone in known)
