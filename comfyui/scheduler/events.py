# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The inputs of the core. Children and jobs are named by the ids that the core has given them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ..prompts.graph import Link
from .gpus import GPU, Household
from .options import Imports, Settings
from .placement.division import Partner, Team
from .placement.origins import StoredOrigins
from .placement.routes import Engine, Route
from .queued import Held, Queued
from .records import File
from .retries.failures import Failure
from .retries.proofs import GuestVersion
from .timing.estimates import Estimates, Subject
from .timing.times import StoredTimes
from .workers.job import Job, Reference


class Event:
    pass


# The driver has read the settings, the queue or the cluster.


@dataclass(frozen=True)
class SettingsRead(Event):
    settings: Settings


@dataclass(frozen=True)
class TimesRead(Event):
    times: StoredTimes
    own_device: str  # Identifies ComfyUI's GPU, version and flags.


@dataclass(frozen=True)
class OriginsRead(Event):
    origins: StoredOrigins


class Revision(NamedTuple):
    """Identifies the state before a reading of the queue. The core ignores a reading that it has overtaken."""

    turn_changes: int
    plan_version: int


@dataclass(frozen=True)
class QueueRead(Event):
    revision: Revision
    prompts: Sequence[Queued]  # The first ones, in order. The core considers only state.WINDOW of them.
    length: int
    taken: int = 0  # The prompts that ComfyUI has taken from the queue, and has not finished.
    guess: Queued | None = None  # The prompt that Run would queue now.
    latest: Queued | None = None  # The latest prompt with a new plan, if the core has asked for one.


@dataclass(frozen=True)
class ClusterRead(Event):
    household: Household


@dataclass(frozen=True)
class EstimatesRead(Event):
    subject: Subject
    estimates: Estimates  # It is empty if the coordinator has no forecast or does not answer.


@dataclass(frozen=True)
class ExclusionsRead(Event):
    excluded: tuple[str, ...]


class ChildStatus(NamedTuple):
    output: tuple[str, ...] = ()  # The last lines that it has printed since the end of its latest job.
    cpu_seconds: float | None = None  # It includes its compilers, and is None if it is not known.
    awaits_comfyui: bool = False  # For noise or for a step's rows, which ComfyUI sends only after its own step.
    guest_messages: int | None = None  # It counts heartbeats too, and is None unless a guest has this child's job.


class Unchecked(NamedTuple):
    """The GPUs that have no outcome for the workflow of a reference."""

    reference: Reference
    gpus: frozenset[str]
    ended_checks: int  # Proofs.ended_checks before the reading.


@dataclass(frozen=True)
class Tick(Event):
    """Has the core plan. It follows a reading of the queue."""

    children: Mapping[int, ChildStatus] = field(default_factory=dict)
    unchecked: Unchecked | None = None
    ram_shortage: str = ""  # A clause on why no further child fits into this PC's RAM.
    is_ram_low: bool = False  # ComfyUI is about to evict weights from RAM, or has done so.
    is_ram_exhausted: bool = False  # No child would fit even in the place of another one.
    needs_built_in_check: bool = False  # The smoke test awaits one, so no prompt's job takes its place.
    has_cache: bool = True  # False if ComfyUI runs with --cache-none.
    starting_guests: Mapping[str, int] = field(default_factory=dict)  # The heartbeats of each one so far, by its GPU.


@dataclass(frozen=True)
class DriverFailed(Event):
    """An error has lost an action or several ticks, for which a prompt may be waiting."""


# The user has asked for something.


@dataclass(frozen=True)
class QueueAnnounced(Event):
    """A client is about to post so many prompts, one after another."""

    count: int


@dataclass(frozen=True)
class UserPresent(Event):
    """The user is working in ComfyUI's page."""


@dataclass(frozen=True)
class RetryRequested(Event):
    pass


@dataclass(frozen=True)
class FilesChanged(Event):
    """A file that a plan names has appeared or vanished, in ComfyUI or on another PC."""


@dataclass(frozen=True)
class FreeRequested(Event):
    """ComfyUI has taken the flags of Unload Models or POST /free. The sender passes them on unless it gets a reply."""

    flags: Mapping[str, bool]


# A child has reported about itself.


@dataclass(frozen=True)
class ChildImporting(Event):
    child: int
    pack: str  # Empty after the last pack.


@dataclass(frozen=True)
class ChildReady(Event):
    child: int
    imports: Imports = Imports()
    import_failures: Sequence[Failure] = ()


@dataclass(frozen=True)
class ChildStartFailed(Event):
    child: int
    failure: Failure


@dataclass(frozen=True)
class ChildExited(Event):
    child: int
    code: int
    output: tuple[str, ...] = ()


@dataclass(frozen=True)
class GuestRefused(Event):
    """A guest cannot start, or has other code than this PC."""

    gpu: str
    reason: str  # A clause.
    lacks_ram: bool = False  # Its PC is below the RAM reserve, which may pass soon.


@dataclass(frozen=True)
class GuestVersionRead(Event):
    gpu: str
    version: GuestVersion | None  # It is None if the guest has this PC's sources of ComfyUI.


@dataclass(frozen=True)
class GuestClassesRead(Event):
    """A guest whose owner has allowed all installed nodes is ready."""

    gpu: str
    lacking: Mapping[str, str]  # See Gaps.classes.


@dataclass(frozen=True)
class ReferenceMade(Event):
    reference: Reference


@dataclass(frozen=True)
class GuestClosed(Event):
    """A guest has ended, with its models. The next job starts another one."""

    gpu: str


# The driver or a child has reported about a job.


@dataclass(frozen=True)
class JobPrepared(Event):
    job: int


@dataclass(frozen=True)
class JobNotPrepared(Event):
    job: int
    error: str
    failure: Failure | None = None  # None for an error that may pass by itself.
    is_refused: bool = False  # The worker cannot run this workflow now, and error is a clause on why.


@dataclass(frozen=True)
class JobActive(Event):
    """A sign that a job's child does not hang."""

    job: int


@dataclass(frozen=True)
class JobStepped(Event):
    job: int
    node: str
    value: float
    total: float


@dataclass(frozen=True)
class AnswerReceived(Event):
    job: int
    answer_bytes: int  # Of all answers of that job.
    storage_error: str = ""


@dataclass(frozen=True)
class ResultDiscarded(Event):
    """A job has left one of its calls to ComfyUI."""

    job: int
    reason: str  # A clause.


@dataclass(frozen=True)
class JobComputed(Event):
    """A job's GPU is free, while its results are still on their way."""

    job: int


@dataclass(frozen=True)
class JobEnded(Event):
    job: int
    failure: Failure | None = None
    failed_node: str = ""
    finished_nodes: frozenset[str] = frozenset()


# ComfyUI's execution thread has reported about the running prompt, in about this order.


@dataclass(frozen=True)
class CacheEmptied(Event):
    has_replaced_files: bool = False  # If so, all jobs are outdated.
    is_partial: bool = False  # Only outdated outputs were evicted, so ComfyUI keeps other models and samplings.


@dataclass(frozen=True)
class RouteAsked(Event):
    """Asks where a prompt runs that is about to begin. The reply is RouteChosen."""

    item: Queued
    queue_length: int = 0
    waited_seconds: float = 0.0  # Since the first of these questions.


@dataclass(frozen=True)
class PromptBegan(Event):
    item: Queued  # Its plan has Mode.SHARED if its route is together.
    queue_length: int = 0
    route: Route = field(default_factory=Route)


@dataclass(frozen=True)
class PromptRestarted(Event):
    """The running prompt begins again, with the route that was the reply to MemoryExhausted."""

    item: Queued  # Its plan has Mode.SHARED if that route is together.
    route: Route


@dataclass(frozen=True)
class PromptSuspended(Event):
    """The running prompt waits for an asynchronous node, and another prompt takes over."""


@dataclass(frozen=True)
class PromptResumed(Event):
    id: str


@dataclass(frozen=True)
class TurnReached(Event):
    """Asks whether the running prompt uses its job. The reply is a Decision."""


@dataclass(frozen=True)
class GPUChosen(Event):
    """Asks for a job of the running prompt on the GPU that the user has chosen. The reply is a Decision.

    With COMPUTE, the prompt gets a split model on that GPU, unless Running.has_given_up_gpu is set.
    """

    gpu: GPU | None  # None for all GPUs together.
    returned: Link | None = None  # See Job. With it, the decision is to wait until the job has ended.


@dataclass(frozen=True)
class PlacementAsked(Event):
    """Asks which nodes of the running prompt leave ComfyUI. It follows the Decisions above. The reply is Placed."""

    job: Job | None = None  # That of the last Decision.
    household: Household | None = None  # The cluster's present GPUs, for Run on and for all GPUs together.
    must_stay: bool = False  # The prompt is cancelled, or another PC might load other weights.
    has_changed_model: bool = False  # A node may have written into a model in ComfyUI's cache.
    has_ram: bool = True  # That cache has the prompt's models already, or the RAM holds them beside the others.


@dataclass(frozen=True)
class TurnPlaced(Event):
    """Tells where the running prompt is computed. Its job ends unless it is named here."""

    job: Job | None = None
    gpu: str = ""  # The only GPU that its split model may use.
    is_delegated: bool = False


@dataclass(frozen=True)
class RAMNeeded(Event):
    """ComfyUI is about to load a model of which a GPU's child has the only copy that fits into the RAM."""

    gpu: str


@dataclass(frozen=True)
class OutputsHeld(Event):
    outputs: Mapping[str, Held]  # By the digests of their nodes.
    is_of_running: bool = True  # Otherwise they are of a queued prompt.
    are_copies: bool = False  # They are only for later prompts, if the running one succeeds.


@dataclass(frozen=True)
class SamplingBegan(Event):
    """The reply is ComputeInputs."""


@dataclass(frozen=True)
class InputUnavailable(Event):
    item: Queued
    node: str
    reason: str


@dataclass(frozen=True)
class StepMade(Event):
    """ComfyUI has computed a step with its own model, or with a split model."""

    sampler: str
    value: float
    total: float
    gpus: Sequence[str] = ()  # The answers so far have named these. See Household.helper_names.


@dataclass(frozen=True)
class SamplingEnded(Event):
    node: str
    place: str  # See routes.py.
    engine: Engine
    team: Team | None = None  # It is set if ComfyUI has divided its own steps.
    has_replaced_partner: bool = False  # ComfyUI has computed a partner's rows, or some of those steps whole.
    shares: str = ""  # See Origin.shares.
    has_whole_steps: bool = False  # A repetition may divide some steps that ComfyUI has computed whole.


@dataclass(frozen=True)
class SamplerTimed(Event):
    """A sampler's node has returned. It follows SamplingEnded, and also covers distorch's own loaders."""

    node: str
    seconds: float  # For an adopted result, this is its job's time.
    gpus: tuple[str, ...] = ()  # The answers of other GPUs have named these. The names are for the user.
    work: str = ""  # See NodeTime.describe_work.
    alone_seconds: float | None = None  # The measured time of ComfyUI alone for the same work, if there is one.


@dataclass(frozen=True)
class SharingBegan(Event):
    """A node with partners begins, so their children can build its model. Each of its samplings repeats it."""

    node: str
    team: Team


@dataclass(frozen=True)
class RowsMissing(Event):
    """Asks whether a divided step waits for a partner's child. The reply is a Decision, with that child's job."""

    node: str
    team: Team
    partner: Partner
    saved_seconds: float | None = None  # ComfyUI's own time for all rows that it has sent, or None before the first.
    waited_seconds: float = 0.0  # For all those rows.


@dataclass(frozen=True)
class Whole:
    """Why ComfyUI has computed a sampling alone although its partners are usable. Other samplings may be shared."""

    reason: str  # A clause.
    is_temporary: bool = False  # The next Run of the same workflow may share it.


@dataclass(frozen=True)
class PatchTrial:
    """The state of the trial of a node's latest patched model. See executor/patched_rows.py."""

    node: str  # The description of the patch's node.
    is_covered: bool = False  # The partner has received each step of the sampling, and none is known to have failed.
    last_answer: int = 0  # The trial ends at this JobStepped.value. It is 0 if the partner has no step left to try.


@dataclass(frozen=True)
class SharingEnded(Event):
    """A node needs its partners no longer."""

    team: Team
    obstacle: str = ""  # A clause, if it could not use them to its end.
    culprit: Partner | None = None  # It has caused that obstacle. None stands for the model, its patches or its size.
    has_other_model: bool = False  # The child's sampling had another key.
    is_stale: bool = False  # The worker has used a differing file or function, which only a new worker forgets.
    is_divided: bool = True  # It is False if all steps were whole.
    whole: Whole | None = None
    trial: PatchTrial | None = None


@dataclass(frozen=True)
class MemoryExhausted(Event):
    """Asks where a prompt restarts for which ComfyUI's GPU lacks the memory. The reply is RouteChosen or Refusal."""

    obstacle: str = ""  # A clause on why it cannot restart.
    waited_seconds: float = 0.0
    node: str = ""  # The failed one. It is empty if any route may take it.


@dataclass(frozen=True)
class ForwardsCounted(Event):
    """ComfyUI has computed the running prompt with its own models, and has counted their calls."""

    per_step: int  # The rows of all model calls of a step: conditions, images and context windows.
    conditions: int = 1  # Of a step, even if a patch makes one forward of them.


@dataclass(frozen=True)
class AnswerMissing(Event):
    """Asks whether the running prompt waits for a result of its job. The reply is a Decision."""

    waited_seconds: float


@dataclass(frozen=True)
class CallMissed(Event):
    """A node in ComfyUI has no key, or another one than in its job."""

    reason: str  # Completes "because of".
    has_other_data: bool = False  # Its input tensors differ, which may happen only once.
    is_stale: bool = False  # A variable differs, which a new child may load with ComfyUI's value.


@dataclass(frozen=True)
class JobAbandoned(Event):
    is_wrong: bool  # The child has computed something else.


@dataclass(frozen=True)
class Noted(Event):
    """A note for the tab. During a prompt, it is also the reason in that prompt's record."""

    note: str


@dataclass(frozen=True)
class PromptEnded(Event):
    is_success: bool = True
    waiting_ids: Collection[str] = ()
    has_run_sampler: bool = True
    is_substituted: bool = False  # Its loaders were replaced.
    is_cold: bool = False  # One of its loaders has run.
    has_hits: bool = False  # It has used results of its job.
    has_wrong_job: bool = False
    waited_seconds: float = 0.0
    fallback_reason: str = ""  # Why it has left its job, or has restarted without its split model.
    delegated_times: tuple[float, float] | None = None  # See PromptTime.compare_delegated.
    files: tuple[File, ...] = ()  # Its saved files, or else its previews.
    unix_time: float = 0.0
