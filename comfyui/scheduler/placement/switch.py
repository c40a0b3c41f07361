# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What Use my other GPUs has learned about each workflow: which workers have its models, and whether it has returned to
ComfyUI because the other GPUs made it slower.
"""

from __future__ import annotations

import dataclasses

from ...lru import LRU
from ...prompts.plan import Plan
from ...prompts.reruns import Reruns
from ..actions import Outbox
from ..reasons import Reason
from ..retries import backoffs
from ..retries.backoffs import Attempt, Backoffs, Scope
from ..workers.job import Job

MAX_WORKFLOWS = 32
# A queue is slow if its delegated nodes exceed their baselines by both margins. A baseline is a best time.
SLOW_RATIO = 1.1
MIN_LOSS_SECONDS = 1.0


@dataclasses.dataclass
class _Workflow:
    warm: set[str] = dataclasses.field(default_factory=set)  # GPUs that have made a step
    complete: set[str] = dataclasses.field(default_factory=set)  # GPUs that have run a job with all of its models
    tried: set[str] = dataclasses.field(default_factory=set)  # GPUs that have had a warm-up while ComfyUI was idle
    requested: set[str] = dataclasses.field(default_factory=set)  # GPUs that get a further one, to be measured


def _identify_speedup(plan: Plan) -> Scope:
    return Scope(Attempt.SPEEDUP, work=(plan.files, plan.kind))


class Switch:
    def __init__(self, outbox: Outbox, table: Backoffs) -> None:
        self._backoffs = table
        self._outbox = outbox
        self._workflows: LRU[frozenset[str], _Workflow] = LRU(MAX_WORKFLOWS)
        self._tried_classes: frozenset[str] = frozenset()  # See Reruns.
        self._times: dict[str, tuple[Plan, float, float]] = {}  # the running queue's sums of record_times, by Plan.kind

    def _find(self, plan: Plan) -> _Workflow:
        return self._workflows.get(plan.files) or _Workflow()

    def _use(self, plan: Plan) -> _Workflow:
        """Returns an entry that may be changed, and evicts the least recently changed one."""
        workflow = self._workflows[plan.files] = self._find(plan)
        return workflow

    def is_warm(self, plan: Plan, gpu: str) -> bool:
        return gpu in self._find(plan).warm

    def list_complete(self, plan: Plan) -> list[str]:
        return sorted(self._find(plan).complete)

    def needs_warm_up(self, plan: Plan, gpu: str) -> bool:
        workflow = self._find(plan)
        return gpu in workflow.requested or gpu not in workflow.complete | workflow.tried

    def request_warm_up(self, plan: Plan, gpu: str) -> None:
        self._use(plan).requested.add(gpu)

    def note_loaded(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU's child has loaded a workflow's files, without a step."""
        self._use(plan).warm.add(gpu)

    def note_idle_warm_up(self, plan: Plan, gpu: str) -> None:
        """An idle ComfyUI tries each GPU once, so that a GPU that cannot run a workflow is not kept busy."""
        workflow = self._use(plan)
        workflow.tried.add(gpu)
        workflow.requested.discard(gpu)

    def forget_idle_warm_up(self, plan: Plan, gpu: str) -> None:
        self._find(plan).tried.discard(gpu)

    def forget_idle_warm_ups(self) -> None:
        for workflow in self._workflows.values():
            workflow.tried.clear()

    def record(self, job: Job) -> None:
        """Learns from a job's progress or end."""
        workflow = self._use(job.plan)
        if job.pace.done:
            workflow.warm.add(job.gpu)
        if job.has_sampled:
            workflow.complete.add(job.gpu)

    def record_adoption(self, job: Job) -> None:
        """Notes that ComfyUI has used a job without a miss.

        The job's end alone proves only that its nodes have written no file and opened no connection. ComfyUI checks
        their variables when it adopts them.
        """
        self._tried_classes |= {job.cut.prompt[node]["class_type"] for node in job.list_nodes()}

    def find_reruns(self, plan: Plan) -> Reruns:
        return Reruns(plan, self._tried_classes)

    def forget_warmth(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU may have lost a workflow's files."""
        self._find(plan).warm.discard(gpu)

    def forget_gpu(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU's worker must load a workflow again."""
        workflow = self._find(plan)
        for gpus in (workflow.warm, workflow.complete, workflow.tried):
            gpus.discard(gpu)

    def record_times(self, plan: Plan, seconds: float, alone_seconds: float) -> None:
        """Adds the time that ComfyUI spent on a prompt's delegated nodes, and their time in ComfyUI alone."""
        _, spent, alone = self._times.get(plan.kind, (plan, 0.0, 0.0))
        self._times[plan.kind] = plan, spent + seconds, alone + alone_seconds

    def end_queue(self) -> bool:
        """Counts the slow workflows of a finished queue. Returns whether one of them now returns to ComfyUI."""
        times = self._times
        self._times = {}
        has_return = False
        count = backoffs.POLICIES[Attempt.SPEEDUP].any_failures
        for plan, seconds, alone in times.values():
            scope = _identify_speedup(plan)
            cause = Reason.SLOWER(count=count, seconds=seconds, alone=alone)
            if self.has_returned(plan):
                continue
            if seconds <= max(SLOW_RATIO * alone, alone + MIN_LOSS_SECONDS):
                self._backoffs.forget(scope)
            elif self._count_loss(scope, plan, cause):
                has_return = True
        return has_return

    def has_returned(self, plan: Plan) -> bool:
        """Returns whether ComfyUI computes all prompts of this kind, because the other GPUs were repeatedly slower."""
        return self._backoffs.is_suspended(_identify_speedup(plan))

    def list_returns(self) -> list[str]:
        """Returns the tab's notice for each workflow that has returned to ComfyUI."""
        scopes = self._backoffs.list_causes(Attempt.SPEEDUP)
        return sorted(set(map(self._backoffs.explain, scopes)) - {""})

    def _count_loss(self, scope: Scope, plan: Plan, cause: str) -> bool:
        """Returns whether a workflow now returns to ComfyUI. cause completes the sentence "the cluster ..."."""
        loaders = {node for listed in plan.loaders.values() for node in listed}
        files = " and ".join(sorted({plan.movable[node].name for node in loaders & plan.movable.keys()}))
        notice = Reason.WORKFLOW_RETURNS(files=files, cause=cause)
        if not self._backoffs.count(scope, notice):
            return False
        self._outbox.log(f"{notice} To undo that, press Try my other GPUs again in the distorch tab.")
        return True
