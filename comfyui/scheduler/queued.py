# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prompts and their data, as the core sees them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Container, Mapping, Sequence
from typing import Any, NamedTuple

from ..prompts import graph
from ..prompts.graph import Prompt
from ..prompts.plan import NO_JOB, Cut, JobPlan, Mode, Plan
from .options import LIST_FILE
from .placement.division import Team
from .placement.origins import Origin
from .placement.routes import Route
from .reasons import Reason
from .timing.estimates import TOGETHER
from .timing.pace import Change, Pace
from .workers.job import Job

# These are keys of a prompt's extra_data.
RUN_ON_KEY = "distorch_run_on"  # It names the other GPU that must compute the prompt.
CHECK_KEY = "distorch_check"  # It lists the unknown node classes that Check with my workflow may repeat.
INSTANT_SECONDS = 1.5  # Run (Instant) queues the next prompt within this time after the last one's end.
EVERY_GPU = TOGETHER  # The run_on of such a check, which is neither sampled ahead nor shared.

Outputs = list[list[Any]]  # The values of each socket of a node.
Inputs = dict[str, Any]  # The values of each input, as ComfyUI's get_input_data returns them.


@dataclasses.dataclass(frozen=True)
class Held:
    """The outputs of a node that a child may need, or that ComfyUI has computed before its turn.

    The core only keeps the values alive, and never looks into them.
    """

    outputs: Outputs
    sockets: frozenset[int] | None  # Those that hold only data, or None if a child cannot use any.
    inputs: Inputs | None = None  # The inputs from which it was computed early.
    stamps: dict[str, tuple[int, ...]] = dataclasses.field(default_factory=dict)  # Of the files that it named then.
    copied_bytes: int = 0  # It is set if the outputs are a copy that no node has received.

    @property
    def is_reused(self) -> bool:
        """Whether ComfyUI takes a further copy of these outputs of an earlier prompt, instead of running the node."""
        return self.copied_bytes > 0


class EarlierResults(NamedTuple):
    """The outputs of a finished prompt's samplers and of the costly nodes after them. All nodes are digests."""

    outputs: dict[str, Held]
    nodes: frozenset[str]  # All such nodes, including those whose outputs are not kept.
    impure_ancestors: frozenset[str]  # The outputs are valid while ComfyUI's cache has these nodes.


@dataclasses.dataclass(eq=False)
class Queued:
    """A prompt in ComfyUI's queue, the running one, or the one that Run would queue."""

    id: str
    number: float
    prompt: Prompt
    plan: Plan
    extra_data: dict[str, Any]
    outputs: Sequence[str] = ()
    input_digests: Mapping[str, str] = dataclasses.field(default_factory=dict)  # By sampler: of its input files.
    is_refused: bool = False  # A job for it has failed, or could not be made.
    unavailable: set[str] = dataclasses.field(default_factory=set)  # The JobPlan.inputs that cannot be computed early.
    _cut_key: tuple[JobPlan, set[str], set[str]] | None = None
    _cut: Cut | None = None

    @property
    def run_on(self) -> str:
        return find_run_on(self.extra_data)

    def name_sampling(self, sampler: str) -> str:
        """Returns the digest under which a sampler's origin is recorded. It also covers input images."""
        digest = self.plan.digests[sampler]
        return graph.digest([digest, self.input_digests[sampler]]) if sampler in self.input_digests else digest

    def list_classes(self) -> set[str]:
        return {value["class_type"] for value in self.prompt.values()}

    def cut(self, job: JobPlan, held: Mapping[str, Held]) -> Cut:
        """Returns the nodes of one of its jobs. The result is memoised, because each tick asks for every prompt."""
        key = (job, list_held(self.plan, job, held), self.unavailable & job.inputs.keys())
        if self._cut is None or self._cut_key != key:
            self._cut = job.cut(key[1].__contains__, key[2])
            self._cut_key = key
        return self._cut

    def list_impossible_inputs(self, missing: Sequence[str], known: Container[str]) -> list[tuple[str, str]]:
        """Returns the inputs that ComfyUI could compute early only by a node with side effects, each with a reason.

        known has the digests of the held nodes, and of those that ComfyUI runs for the prompts before this one.
        """
        digests = self.plan.digests
        classes = self.plan.classes

        def find_impure(node: str, given: dict[str, str]) -> str:
            is_impure = digests[node] not in known and not classes[node].is_pure
            return next(filter(None, given.values()), node if is_impure else "")

        # Only a lazy node can tell which of its inputs would run.
        impure = graph.fold(self.prompt, missing, find_impure, lambda n: digests[n] in known or classes[n].is_lazy)
        return [(node, self.describe_impure(impure[node])) for node in missing if impure[node]]

    def describe_impure(self, node: str) -> str:
        kind = self.plan.classes[node]
        refusal = (self.plan.find_job() or NO_JOB).inputs.get(node)
        name = graph.describe_node(self.prompt, node)
        reason = str(refusal or f"{name} {kind.obstacle or Reason.MAY_HAVE_SIDE_EFFECTS()}")
        if kind.may_be_listed:
            reason = Reason.MAY_BE_LISTED(cause=reason, name=self.prompt[node]["class_type"], file=LIST_FILE)
        return reason


@dataclasses.dataclass
class Edit:
    """The user's latest choice of models in the open workflow."""

    files: frozenset[str] = frozenset()  # See Plan.files.
    since: float = 0.0
    tried: set[str] = dataclasses.field(default_factory=set)  # The GPUs that have begun to load them.


@dataclasses.dataclass
class SharedSampler:
    """The running sampler, while it has a team."""

    node: str
    team: Team
    began: float
    first_question: float = math.inf  # The time at which ComfyUI was ready for its first step.


class SamplerTime(NamedTuple):
    """The fields of events.SamplerTimed."""

    seconds: float | None = None
    gpus: tuple[str, ...] = ()
    work: str = ""
    alone_seconds: float | None = None


@dataclasses.dataclass(eq=False)
class Running:
    """The prompt whose turn it is."""

    item: Queued
    pace: Pace
    began: float
    local_reason: str  # Why no other GPU has sampled it, if that turns out to be so.
    route: Route = dataclasses.field(default_factory=Route)
    suspended_since: float = 0.0
    is_single: bool = False  # It has neither waited nor had prompts behind it at its start.
    is_warm: bool = False  # The place of its route had its models loaded.
    has_computed_inputs: bool = False  # For a job that starts at its turn.
    has_had_job_before: bool = False  # A job for it had begun before its turn.
    has_exhausted_memory: bool = False  # Of ComfyUI's GPU.
    has_restarted: bool = False  # This is its second run, after that lack of memory.
    restart_obstacle: str = ""  # A clause on why that run must not get a split model if its worker fails.
    wanted: dict[str, Origin] = dataclasses.field(default_factory=dict)  # See pins.list_wanted.
    origins: dict[str, Origin] = dataclasses.field(default_factory=dict)  # By the samplers that have ended.
    members: dict[str, set[str]] = dataclasses.field(default_factory=dict)  # By sampler: the GPUs that have answered.
    sampler_times: dict[str, SamplerTime] = dataclasses.field(default_factory=dict)  # By the samplers that have run.
    job: Job | None = None  # The job whose results it adopts, until one has missed.
    taken_job: Job | None = None  # The same, also after a miss.
    gpu: str = ""  # The only GPU that its split model may use.
    gpu_loss: str = ""  # A clause on why the split model must stop waiting for that GPU.
    chosen_gpu: str = ""  # The one of Run on or of its route, or EVERY_GPU while all compute together.
    chosen_since: float = 0.0
    has_had_chosen_job: bool = False
    has_repeated_job: bool = False  # Its first job was interrupted, and ComfyUI cannot compute it.
    has_given_up_gpu: bool = False  # ComfyUI computes it instead of the GPU of its route or of Run on.
    chosen_obstacle: str = ""  # A clause on why that GPU's worker cannot compute this one prompt.
    miss_reason: str = ""  # It completes "because of", if its job has differed from this prompt.
    is_repetition: bool = False  # ComfyUI's cache has its samplers from the previous prompt.
    expects_cache_hit: bool = False  # It is a repetition, and those samplers have finished and were not evicted.
    is_new_workflow: bool = False  # The previous prompt with a sampler was of another kind.
    is_placed: bool = False  # It has chosen between its job and ComfyUI.
    is_delegated: bool = False  # A job or a chosen GPU computes its samplers.
    has_declined_job: bool = False
    has_divided_steps: bool = False  # Its times are not those of ComfyUI alone.
    helping_partners: set[str] = dataclasses.field(default_factory=set)  # They have computed some of those steps.
    preloading_partners: set[str] = dataclasses.field(default_factory=set)  # They have had a preload during its turn.
    shared_sampler: SharedSampler | None = None
    partner_jobs: dict[str, Job] = dataclasses.field(default_factory=dict)  # By GPU: those for that sampler.
    partner_obstacle: str = ""  # A clause on why ComfyUI computes all further steps alone.
    whole_reason: str = ""  # A clause on why ComfyUI has computed one of its samplings alone. See events.Whole.
    may_share_later: bool = False  # Such a reason was temporary.
    copies: dict[str, Held] = dataclasses.field(default_factory=dict)  # By digest. See placement/reuse.py.
    waited_seconds: float = 0.0  # For results that had not arrived.
    offered: set[str] = dataclasses.field(default_factory=set)  # The digests of its nodes that have run.

    @property
    def loads_own_files(self) -> bool:
        """Whether ComfyUI itself reads other model files for it, and has made no step yet."""
        is_own = not self.is_delegated and self.item.plan.mode is Mode.OTHER_PCS
        return is_own and self.pace.change is Change.FILES and not self.pace.done

    def list_awaited_gpus(self) -> set[str]:
        """Returns the GPUs whose children must start and stay, because it waits for them."""
        teams = (self.route.team, self.shared_sampler.team if self.shared_sampler else None)
        gpus = {gpu for team in teams if team and team.divides_tokens for gpu in team.list_gpus()}
        return {self.chosen_gpu, *(() if self.partner_obstacle else gpus)} - {""}

    def list_members(self) -> set[str]:
        """Returns the GPUs that have computed its steps on the cluster. It is empty until an answer names one."""
        return {gpu for gpus in self.members.values() for gpu in gpus}


def list_held(plan: Plan, job: JobPlan, held: Mapping[str, Held]) -> set[str]:
    """Returns the nodes of a job whose outputs ComfyUI can send."""
    entries = ((node, held.get(plan.digests[node])) for node in job.shareable)
    sockets = {node: entry.sockets for node, entry in entries if entry is not None}
    return {node for node, with_data in sockets.items() if with_data is not None and job.shareable[node] <= with_data}


def is_check(extra_data: dict[str, Any]) -> bool:
    return isinstance(extra_data.get(CHECK_KEY), list)


def find_run_on(extra_data: dict[str, Any]) -> str:
    name = EVERY_GPU if is_check(extra_data) else extra_data.get(RUN_ON_KEY)
    return name if isinstance(name, str) else ""
