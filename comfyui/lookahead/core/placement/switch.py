# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What Use my other GPUs has learned about each workflow: which GPUs have its models, whether they share its images,
and whether it has returned to ComfyUI because they made it slower.
"""

from __future__ import annotations

import dataclasses

from ....lru import LRU
from ....prompts import graph
from ....prompts.plan import Mode, Plan
from ...reasons import Reason
from ..actions import Outbox
from ..retries import backoffs
from ..retries.backoffs import Attempt, Backoffs, Scope
from ..timing.forecast import Forecast
from ..workers.job import ClusterFault, Job

# KJNodes' node only chooses an attention kernel. A whole video in the background would be a long wait for that proof.
SAGE_NODE = "PathchSageAttentionKJ"
MAX_WORKFLOWS = 32
MAX_SLOW_IMAGES = 3  # in a row, after which a shared workflow returns to ComfyUI
# A queue is slow if its delegated nodes exceed their baselines by both margins. A baseline is a best time.
SLOW_RATIO = 1.1
MIN_LOSS_SECONDS = 1.0


@dataclasses.dataclass
class _Sharing:
    """The choice for a workflow without Automatic. After a return to ComfyUI, only the user can undo it."""

    shape: str
    local_step_seconds: float  # for that shape
    slow_images: int = 0


@dataclasses.dataclass
class _Workflow:
    warm: set[str] = dataclasses.field(default_factory=set)  # GPUs that have made a step
    complete: set[str] = dataclasses.field(default_factory=set)  # GPUs that have run a job with all of its models
    tried: set[str] = dataclasses.field(default_factory=set)  # GPUs that have had a warm-up while ComfyUI was idle
    requested: set[str] = dataclasses.field(default_factory=set)  # GPUs that get a further one, to be measured
    was_direct: dict[str, bool] = dataclasses.field(default_factory=dict)  # Job.is_direct of each GPU's latest job
    sharing: dict[int, _Sharing] = dataclasses.field(default_factory=dict)  # by Plan.forwards_per_step


def _identify_sharing(plan: Plan) -> Scope:
    return Scope(Attempt.SHARING, work=(plan.files, plan.forwards_per_step))


def _identify_speedup(plan: Plan) -> Scope:
    return Scope(Attempt.SPEEDUP, work=(plan.files, plan.kind))


class Switch:
    def __init__(self, outbox: Outbox, table: Backoffs) -> None:
        self._backoffs = table
        self._outbox = outbox
        self._workflows: LRU[frozenset[str], _Workflow] = LRU(MAX_WORKFLOWS)
        self._clean_classes = {SAGE_NODE}  # and those that a confined child has run to their end
        self._times: dict[str, tuple[Plan, float, float]] = {}  # the running queue's sums of record_times, by Plan.kind

    def _find(self, plan: Plan) -> _Workflow:
        return self._workflows.get(plan.files) or _Workflow()

    def _use(self, plan: Plan) -> _Workflow:
        """Returns an entry that may be changed, and evicts the least recently changed one."""
        workflow = self._workflows[plan.files] = self._find(plan)
        return workflow

    def is_warm(self, plan: Plan, gpu: str) -> bool:
        return plan.mode is not Mode.OTHER_PCS or gpu in self._find(plan).warm

    def list_complete(self, plan: Plan) -> list[str]:
        return sorted(self._find(plan).complete)

    def needs_warm_up(self, plan: Plan, gpu: str) -> bool:
        workflow = self._find(plan)
        is_due = gpu in workflow.requested or gpu not in workflow.complete | workflow.tried
        return plan.mode is Mode.OTHER_PCS and is_due

    def request_warm_up(self, plan: Plan, gpu: str) -> None:
        self._use(plan).requested.add(gpu)

    def note_computed(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU's agent has computed a prompt for ComfyUI itself, without a job."""
        workflow = self._use(plan)
        workflow.warm.add(gpu)
        workflow.complete.add(gpu)
        workflow.was_direct[gpu] = False

    def note_loaded(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU's child has loaded a workflow's files, without a step."""
        workflow = self._use(plan)
        workflow.warm.add(gpu)
        workflow.was_direct[gpu] = True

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
        if job.plan.mode is not Mode.OTHER_PCS:
            return
        workflow = self._use(job.plan)
        workflow.was_direct[job.gpu] = job.is_direct
        if job.pace.done:
            workflow.warm.add(job.gpu)
        if job.has_sampled:
            workflow.complete.add(job.gpu)
            self._clean_classes.update(job.cut.prompt[node]["class_type"] for node in job.list_nodes())

    def keep_refused_encoders(self, job: Job) -> bool:
        """Leaves a text encoder in ComfyUI if a GPU's first job has failed to encode. Returns whether it has."""
        plan = job.plan
        is_first_job = job.gpu not in self._find(plan).complete
        has_outage = job.cluster_fault is ClusterFault.OUTAGE
        if plan.agent_obstacle or has_outage or not is_first_job or job.failed_node not in plan.list_conditionings():
            return False
        before = graph.ancestors(plan.child_prompt, [job.failed_node])
        encoders = (node for node in before if node in plan.moves and set(plan.classes[node].outputs) == {"CLIP"})
        loaders = [plan.moves[node].node for node in encoders]
        for loader in loaders:
            self._backoffs.count(Scope(Attempt.ENCODER, job.gpu, graph.digest(loader)), job.error)
            self.forget_idle_warm_up(plan, job.gpu)
        return bool(loaders)

    def forget_warmth(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU may have lost a workflow's files."""
        self._find(plan).warm.discard(gpu)

    def forget_gpu(self, plan: Plan, gpu: str) -> None:
        """Notes that a GPU's other owner computes a workflow from now on, and has yet to load it."""
        workflow = self._find(plan)
        for gpus in (workflow.warm, workflow.complete, workflow.tried):
            gpus.discard(gpu)

    def follow_owner(self, plan: Plan, gpu: str, is_direct: bool) -> None:
        """Forgets a GPU's jobs with a workflow's files if its other owner has made them."""
        was_direct = self._find(plan).was_direct
        if was_direct.get(gpu, is_direct) != is_direct:
            self.forget_gpu(plan, gpu)
        was_direct[gpu] = is_direct

    def is_shared(self, plan: Plan) -> bool:
        """Returns whether all prompts like this one run on the whole cluster, including queued ones."""
        sharing = self._find(plan).sharing.get(plan.forwards_per_step)
        has_ended = self._backoffs.is_suspended(_identify_sharing(plan))
        return sharing is not None and not has_ended and self._can_share(plan)

    def _can_share(self, plan: Plan) -> bool:
        can_move = not plan.obstacle and not plan.agent_obstacle
        return can_move and not self.has_returned(plan) and not self.find_untried_node(plan)

    def find_untried_node(self, plan: Plan) -> str:
        """Names a node that takes or builds a model and may have side effects, or returns "".

        Such a node would run twice if its prompt changed between ComfyUI's models and the cluster's.
        """
        builders = {node for node, _ in plan.objects}
        for node, value in plan.child_prompt.items():
            has_model = node in builders or not plan.objects.isdisjoint(graph.links(value).values())
            is_known = plan.classes[node].is_pure or node in plan.moves or value["class_type"] in self._clean_classes
            if has_model and not is_known and node not in plan.inputs:
                return graph.describe_node(plan.child_prompt, node)
        return ""

    def forecast_sharing(self, plan: Plan, forecast: Forecast) -> float:
        """Returns how much faster a step is on all GPUs, by their measured jobs. It is 0 if it must not be tried."""
        workflow = self._find(plan)
        if plan.forwards_per_step in workflow.sharing or not forecast.step_seconds(plan) or not self._can_share(plan):
            return 0.0
        measured = (gpu for gpu in workflow.complete if forecast.find_slowdown(plan, gpu))
        return forecast.shared_speedup(plan, plan.forwards_per_step, measured)

    def begin_sharing(self, plan: Plan, forecast: Forecast) -> bool:
        """Moves a workflow to the cluster. Returns False if it is there already."""
        if self.is_shared(plan):
            return False
        gain = f"which is expected to be {self.forecast_sharing(plan, forecast):.1f} times as fast"
        self._outbox.log(f"the GPUs share this workflow's images from now on, {gain}")
        self._use(plan).sharing[plan.forwards_per_step] = _Sharing(plan.shape, forecast.step_seconds(plan) or 0.0)
        return True

    def record_shared_image(self, plan: Plan, step_seconds: float | None, has_failed: bool) -> bool:
        """Returns whether a shared workflow now returns to ComfyUI."""
        sharing = self._find(plan).sharing.get(plan.forwards_per_step)
        if sharing is None or self._backoffs.is_suspended(_identify_sharing(plan)):
            return False
        if step_seconds and plan.shape == sharing.shape:
            sharing.slow_images = sharing.slow_images + 1 if step_seconds >= sharing.local_step_seconds else 0
        if not has_failed and sharing.slow_images < MAX_SLOW_IMAGES:
            return False
        sharing.slow_images = 0
        cause = "failed" if has_failed else Reason.NO_FASTER(count=MAX_SLOW_IMAGES)
        return self._count_loss(_identify_sharing(plan), plan, cause)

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
            is_shared = plan.mode is Mode.SHARED and plan.forwards_per_step in self._find(plan).sharing
            if self.has_returned(plan) or is_shared and self._backoffs.is_suspended(_identify_sharing(plan)):
                continue
            if seconds <= max(SLOW_RATIO * alone, alone + MIN_LOSS_SECONDS):
                self._backoffs.forget(scope)
            elif self._count_loss(scope, plan, cause):
                has_return = True
                if is_shared:  # Sharing ends for all sizes of this workflow.
                    self._backoffs.count(_identify_sharing(plan), self._backoffs.explain(scope))
                    self._backoffs.forget(scope)
        return has_return

    def has_returned(self, plan: Plan) -> bool:
        """Returns whether ComfyUI computes all prompts of this kind, because the other GPUs were repeatedly slower."""
        return self._backoffs.is_suspended(_identify_speedup(plan))

    def list_returns(self) -> list[str]:
        """Returns the tab's notice for each workflow that has returned to ComfyUI."""
        scopes = [*self._backoffs.list_causes(Attempt.SPEEDUP), *self._backoffs.list_causes(Attempt.SHARING)]
        return sorted(set(map(self._backoffs.explain, scopes)) - {""})

    def forget_sharing(self) -> None:
        self._backoffs.clear(Attempt.SHARING)
        for workflow in self._workflows.values():
            workflow.sharing.clear()

    def _count_loss(self, scope: Scope, plan: Plan, cause: str) -> bool:
        """Returns whether a workflow now returns to ComfyUI. cause completes the sentence "the cluster ..."."""
        loaders = {node for listed in plan.loaders.values() for node in listed}
        files = " and ".join(sorted({plan.moves[node].name for node in loaders & plan.moves.keys()}))
        if plan.mode is Mode.SHARED:
            notice = Reason.IMAGES_RETURN(files=files, cause=cause)
        else:
            notice = Reason.WORKFLOW_RETURNS(files=files, cause=cause)
        if not self._backoffs.count(scope, notice):
            return False
        self._outbox.log(f"{notice} To undo that, press Try my other GPUs again in the distorch tab.")
        return True
