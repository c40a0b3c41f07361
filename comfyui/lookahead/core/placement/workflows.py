# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The deployments of the recent workflows that use the whole cluster, and the replicas that they have."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from ....lru import LRU
from ....prompts.plan import Plan
from ..gpus import Candidates

MAX_WORKFLOWS = 4

Models = frozenset[str]  # Plan.models, which identifies a workflow.


@dataclasses.dataclass(frozen=True)
class Demand:
    """The work that waits for the cluster."""

    models: Sequence[Any]  # The cluster.Target of each diffusion model.
    parts: Sequence[Any]  # Those of the text encoders and VAEs.
    prompts: int  # So many could be sampled now, including the running one.
    forwards: int
    has_one_class: bool
    targets: Sequence[Any] = ()  # Those of all models and parts that are known so far.


@dataclasses.dataclass(eq=False)
class Workflow:
    """The deployments of the prompts that have the same diffusion models."""

    samplers: dict[frozenset[str], Sequence[Any]] = dataclasses.field(default_factory=dict)  # Targets, by loaders.
    sampler_count: int = 0  # The number of entries in samplers after a whole prompt.
    parts: list[Any] = dataclasses.field(default_factory=list)  # The Targets of text encoders and VAEs.
    candidates: Candidates = Candidates()
    weights: frozenset[str] = frozenset()  # Plan.weights of its latest prompt.
    is_recorded: bool = False  # One of its diffusion models is recorded.
    is_blocked: bool = False  # One of its models waits for another run to end.

    def set_sampler(self, loaders: frozenset[str], targets: Sequence[Any], is_recorded: bool) -> None:
        self.samplers[loaders] = targets
        self.is_recorded |= is_recorded

    def forget_placement(self, spare_count: int) -> None:
        self.samplers = {}
        self.is_recorded = False
        self.candidates = Candidates(spare_count=spare_count)

    def describe_demand(self, plans: Sequence[Plan], is_running: bool) -> Demand:
        """plans are those of its prompts that could be sampled ahead."""
        targets = [target for listed in self.samplers.values() for target in listed]
        return Demand(
            models=targets if len(self.samplers) >= self.sampler_count else [],
            parts=self.parts,
            prompts=len(plans) + is_running,
            forwards=sum(plan.steps * plan.forwards_per_step for plan in plans),
            has_one_class=any(plan.has_one_class for plan in plans),
            targets=[*self.parts, *targets],
        )


class Workflows:
    def __init__(self) -> None:
        self.known: LRU[Models, Workflow] = LRU(MAX_WORKFLOWS)
        self.latest = Workflow()  # That of the running prompt, or of the last one.
        self.own = self.latest  # That of the latest prompt without a job. Its first replica takes no jobs.

    def select(self, plan: Plan) -> None:
        """Makes a prompt's workflow the latest."""
        before = self.latest
        self.latest = self.known.get(plan.models, Workflow())
        self.known[plan.models] = self.latest
        self.latest.weights = plan.weights
        self.latest.sampler_count = len(set(plan.loaders.values()))
        if self.latest is not before and not self.latest.candidates.is_loaded:  # It may be placed again.
            self.latest.forget_placement(before.candidates.spare_count)

    def leave(self) -> None:
        """Notes that the running prompt uses ComfyUI's own models."""
        self.latest = Workflow()
        self.own = self.latest

    def reset(self) -> None:
        self.known.remove_if(lambda _, workflow: workflow is not self.latest)
        self.latest.forget_placement(self.latest.candidates.spare_count)

    def find_candidates(self, plan: Plan) -> Candidates:
        return self.known[plan.models].candidates if plan.models in self.known else Candidates()

    def needs_other_weights(self, plan: Plan) -> bool:
        """Returns whether a prompt replaces weights on all replicas. A hand-written graph gets LoRAs per forward."""
        workflow = self.known.get(plan.models)
        return workflow is not None and workflow.is_recorded and plan.weights != workflow.weights

    def can_run_beside_latest(self, plan: Plan) -> bool:
        """Returns False if a prompt's job and the running prompt could replace each other's plan or memory."""
        if self.needs_other_weights(plan):
            return False
        if self.known.get(plan.models) is self.latest:
            return True
        return self.latest.candidates.is_loaded and self.find_candidates(plan).is_loaded
