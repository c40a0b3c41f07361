# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The deployments of the recent workflows that use the whole cluster, and the replicas that they have."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from ..prompts.plan import Plan
from ..recording.deployment import RecordedTarget
from .machines import Demand, Machines, Models

MAX_WORKFLOWS = 4


@dataclasses.dataclass(eq=False)
class Workflow:
    """The deployments of the prompts that have the same diffusion models."""

    samplers: dict[frozenset[str], list[Any]] = dataclasses.field(default_factory=dict)  # cluster.Targets, by their loaders
    sampler_count: int = 0  # of the entries that samplers has after a whole prompt
    parts: list[Any] = dataclasses.field(default_factory=list)  # the Targets of text encoders and VAEs
    machines: Machines = Machines()
    weights: frozenset[str] = frozenset()  # Plan.weights of its latest prompt

    @property
    def targets(self) -> list[Any]:
        return [target for found in self.samplers.values() for target in found]

    @property
    def is_blocked(self) -> bool:
        """Whether one of its models waits for another run to end."""
        return any(target.is_blocked for target in (*self.parts, *self.targets))

    def describe_demand(self, plans: Sequence[Plan], is_running: bool) -> Demand:
        """plans are those of its prompts that could be sampled ahead."""
        return Demand(
            models=self.targets if len(self.samplers) >= self.sampler_count else [],
            parts=self.parts,
            prompts=len(plans) + is_running,
            forwards=sum(plan.steps * plan.forwards_per_step for plan in plans),
            has_one_class=any(plan.has_one_class for plan in plans),
        )


class Workflows:
    def __init__(self) -> None:
        self.known: dict[Models, Workflow] = {}  # the most recently used last
        self.latest = Workflow()  # of the running prompt, or the last one
        self.own = self.latest  # of the latest prompt without a job; its first replica takes no jobs

    def select(self, plan: Plan) -> None:
        """Makes a prompt's workflow the latest."""
        before, new = self.latest, Workflow(machines=Machines(spare_count=self.latest.machines.spare_count))
        self.latest = self.known[plan.models] = self.known.pop(plan.models, new)
        self.latest.weights, self.latest.sampler_count = plan.weights, len(set(plan.loaders.values()))
        if self.latest is not before and not self.latest.machines.is_loaded:
            self.latest.samplers, self.latest.machines = {}, new.machines  # it may be placed again
        if len(self.known) > MAX_WORKFLOWS:
            del self.known[next(iter(self.known))]

    def leave(self) -> None:
        """Notes that the running prompt uses ComfyUI's own models."""
        self.latest = self.own = Workflow()

    def reset(self) -> None:
        self.known = {models: found for models, found in self.known.items() if found is self.latest}
        self.latest.samplers, self.latest.machines = {}, Machines(spare_count=self.latest.machines.spare_count)

    def find_machines(self, plan: Plan) -> Machines:
        return self.known[plan.models].machines if plan.models in self.known else Machines()

    def needs_other_weights(self, plan: Plan) -> bool:
        """Returns whether a prompt replaces weights on all replicas. A hand-written graph gets its LoRAs with each forward."""
        workflow = self.known.get(plan.models) or Workflow()
        return any(isinstance(target, RecordedTarget) for target in workflow.targets) and plan.weights != workflow.weights

    def can_run_beside_latest(self, plan: Plan) -> bool:
        """Returns False if a prompt's job and the running prompt could replace each other's plan or memory."""
        if self.needs_other_weights(plan):
            return False
        return self.known.get(plan.models) is self.latest or self.latest.machines.is_loaded and self.find_machines(plan).is_loaded
