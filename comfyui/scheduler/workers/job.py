# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A job: the work that one GPU's worker does."""

from __future__ import annotations

import dataclasses
import enum
from typing import TYPE_CHECKING

from ...prompts.graph import Link, ancestors
from ...prompts.plan import NO_JOB, Cut, JobPlan, Plan, WorkerKind
from ..placement.division import Team
from ..retries.failures import Failure
from ..timing.pace import Change, Pace

if TYPE_CHECKING:
    from ..queued import Queued

Teams = tuple[tuple[str, Team], ...]  # Each sampler with its team.


class Purpose(enum.Enum):
    QUEUED = enum.auto()
    WARM_UP = enum.auto()  # Its GPU may first have to copy and load the files, so it continues without its prompt.
    GUESS = enum.auto()  # Its prompt is the one that Run would queue next.
    TRIAL = enum.auto()  # It is forecast to be late, and measures its GPU again.
    CHOSEN = enum.auto()  # The user has chosen its GPU for the running prompt.
    ROUTED = enum.auto()  # The running prompt's route leads to its GPU.
    ROWS = enum.auto()  # It computes some rows of each step of one of the running prompt's samplers.
    PRELOAD = enum.auto()  # It loads the models of the open workflow before Run.
    CHECK = enum.auto()  # It runs the built-in prompt, or repeats a prompt that ComfyUI has computed. See checks.py.

    @property
    def is_awaited(self) -> bool:
        """Whether it has begun at its prompt's turn, instead of ahead."""
        return self in (Purpose.CHOSEN, Purpose.ROUTED)

    @property
    def is_for_prompt(self) -> bool:
        """Whether a prompt can use its results. No forecast learns from the other jobs."""
        return self not in (Purpose.ROWS, Purpose.PRELOAD, Purpose.CHECK)

    @property
    def has_results(self) -> bool:
        """Whether its child sends the outputs of nodes."""
        return self.is_for_prompt or self is Purpose.CHECK


class Phase(enum.Enum):
    """A job passes through the first three phases in order, and can go from each of them to one of the last four."""

    PREPARING = enum.auto()  # The driver makes its request. Its child is reserved.
    STARTING = enum.auto()  # The child has it, and has made no step yet.
    SAMPLING = enum.auto()
    FINISHED = enum.auto()
    FINISHED_IN_PART = enum.auto()  # It has failed after all steps of at least one sampler.
    FAILED = enum.auto()
    CANCELLED = enum.auto()


@dataclasses.dataclass(eq=False)
class Reference:
    """A prompt that ComfyUI has computed itself, and that a check repeats."""

    item: Queued
    results: object  # Of its nodes. Only the driver reads them.
    nodes: frozenset[str]  # A spot check compares these.
    is_complete: bool  # It has all results, as a worker with other code needs them.
    teams: Teams = ()  # They have divided the kept forwards by tokens, so the repeat checks that division.


@dataclasses.dataclass(eq=False)
class Job:
    id: int
    item: Queued
    cut: Cut
    gpu: str
    purpose: Purpose
    reason: str  # A clause on why this GPU got it.
    pace: Pace
    phase: Phase = Phase.PREPARING
    is_guest: bool = False  # It runs in a guest on another PC. Its own child prepares its data.
    is_prepared: bool = False  # The driver has its request. It stays in PREPARING until its child has a process.
    worker_kind: WorkerKind = WorkerKind.LOCAL
    is_only_user: bool = False  # ComfyUI neither has its models nor plans to compute with them.
    is_delivering: bool = False  # Its child and its GPU are free, and only its results have yet to arrive.
    has_equal_gpu: bool = False  # See GPU.rounds_like_own.
    divides_tokens: bool = False  # It belongs to a team of tokens.
    device: str = ""  # The name of its GPU on that GPU's PC.
    returned: Link | None = None  # The output that its child sends to ComfyUI, for Check with my workflow.
    subject: object = None  # The GPU that the built-in prompt checks. See proofs.Subject.
    reference: Reference | None = None  # The prompt that a check repeats.
    is_proof: bool = False  # That check proves a worker with other code.
    answer_count: int = 0  # Of a job with Purpose.ROWS.
    last_answer: int = 0  # It ends at that count if it outlasts its sampler. See patch_trials.py.
    completes_trial: bool = False  # No step of its sampling lacks a verdict after that count.
    answer_bytes: int = 0  # Of the results that ComfyUI has stored.
    error: str = ""
    failure: Failure | None = None  # The cause of an error that its child has reported.
    failed_node: str = ""
    finished_nodes: frozenset[str] = frozenset()  # Those that had run when it failed.

    @property
    def plan(self) -> Plan:
        return self.item.plan

    @property
    def own_plan(self) -> JobPlan:
        """The plan from which its cut was made."""
        return self.plan.find_job(self.worker_kind, self.gpu) or NO_JOB

    @property
    def needs_process(self) -> bool:
        """Whether one of its nodes runs in a child on ComfyUI's PC."""
        if not self.is_guest:
            return True
        return bool(self.own_plan.list_guest_data(self.cut.prompt, self.cut.targets))

    @property
    def has_unknown_work(self) -> bool:
        return self.own_plan.has_unknown_work

    @property
    def is_built_in(self) -> bool:
        """Whether it is a check that runs the built-in prompt."""
        return self.purpose is Purpose.CHECK and self.reference is None

    @property
    def warms_up(self) -> bool:
        """Whether it makes a forward before its first rows. A team of tokens loads in its first step."""
        return self.pace.change is not Change.NONE and not self.divides_tokens

    @property
    def tries_steps(self) -> bool:
        """Whether its nodes get ComfyUI's data, and compute only the first steps of each sampling."""
        return self.reference is not None and not (self.is_proof and self.has_equal_gpu)

    @property
    def is_done(self) -> bool:
        return self.phase not in (Phase.PREPARING, Phase.STARTING, Phase.SAMPLING)

    @property
    def is_sent(self) -> bool:
        """Whether its child is working on it."""
        return self.phase in (Phase.STARTING, Phase.SAMPLING)

    @property
    def is_loading(self) -> bool:
        """Whether nothing is known about the time until its first step."""
        return self.purpose is Purpose.WARM_UP and self.phase in (Phase.PREPARING, Phase.STARTING)

    @property
    def has_sampled(self) -> bool:
        return self.phase in (Phase.FINISHED, Phase.FINISHED_IN_PART)

    @property
    def has_failed_here(self) -> bool:
        """Whether a guest's job has failed in one of the nodes that prepare its data on ComfyUI's PC."""
        return self.failed_node in ancestors(self.own_plan.child_prompt, self.own_plan.guest_inputs)

    @property
    def has_failed_in_data_node(self) -> bool:
        """Whether the failed node precedes the samplers, and both takes and returns only data."""
        node = self.failed_node
        is_computed = node in self.own_plan.shareable and self.own_plan.runs(node)
        return is_computed and node not in self.plan.sampled and not self.plan.takes_model(node)

    def list_nodes(self) -> list[str]:
        """Returns the nodes that the child has run, or is expected to."""
        own_nodes = (node for node in self.cut.prompt if node not in self.cut.sent)
        return [node for node in own_nodes if not self.error or node in self.finished_nodes]
