# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The outputs of the core. The driver carries them out in order, except for the replies to an event's sender."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ..prompts.sharing import Sharing
from .placement.routes import Engine, Route

if TYPE_CHECKING:
    from .gpus import GPU, Household
    from .placement.division import Team
    from .placement.origins import StoredOrigins
    from .queued import Outputs, Queued
    from .timing.estimates import Subject
    from .timing.times import StoredTimes
    from .workers.job import Job


class Action:
    pass


class Reply(Action):
    """An action for the thread that has sent the event."""


class Choice(enum.Enum):
    USE_JOB = enum.auto()
    WAIT = enum.auto()  # The sender asks again after a change of the job, or after a moment.
    COMPUTE_INPUTS = enum.auto()  # The sender runs the nodes in Decision.inputs, and asks again.
    COMPUTE = enum.auto()


@dataclass(frozen=True)
class Decision(Reply):
    choice: Choice
    reason: str
    job: Job | None = None
    inputs: tuple[str, ...] = ()


@dataclass(frozen=True)
class RouteChosen(Reply):
    route: Route
    is_final: bool = True  # Otherwise the sender asks again after the next event, or after a moment.
    discards_cache: bool = False  # ComfyUI's cache may have this prompt's samplings from another place.


@dataclass(frozen=True)
class Placement:
    """The nodes of a prompt that leave ComfyUI, and their place."""

    gpu: str  # The only GPU that computes, or "" for all.
    excludes: tuple[str, ...]  # The nodes and devices that a split model must not use.
    on_cluster: frozenset[str]
    is_forced: bool = False  # The user has chosen that GPU, so its samplers run even if ComfyUI has their outputs.
    keeps_loaders: bool = False  # It is a worker's job, whose results ComfyUI adopts. Otherwise it is a split model.
    sharing: Sharing = field(default_factory=Sharing)
    adoptable: frozenset[str] = frozenset()  # With keeps_loaders, ComfyUI may take these nodes' results from that GPU.

    @property
    def engine(self) -> Engine:
        if self.keeps_loaders:
            return Engine.COMFYUI
        return Engine.MIXED if self.sharing.mixes_numerics else Engine.AGENT


@dataclass(frozen=True)
class Placed(Reply):
    placement: Placement | None  # None if ComfyUI computes the whole prompt.
    route: Route  # It has changed if its GPU could not begin the prompt.
    kept_files: frozenset[frozenset[str]] = frozenset()  # The Plan.files of other prompts whose models stay cached.
    teams: tuple[tuple[str, Team], ...] = ()  # The samplers that share their steps, each with its team.


@dataclass(frozen=True)
class Refusal(Reply):
    """No other GPU restarts a prompt that has run out of memory."""

    text: str  # Sentences for ComfyUI's error. It is empty if the user has not asked for other GPUs.


@dataclass(frozen=True)
class ComputeInputs(Reply):
    """Has ComfyUI compute the data of queued prompts before its sampler, so that a GPU can start them meanwhile."""

    items: Sequence[Queued]


@dataclass(frozen=True)
class KeepModels(Reply):
    """The core frees the cluster's memory later, with FreeCluster."""

    reason: str


@dataclass(frozen=True)
class TickAfter(Reply):
    seconds: float | None  # None if only an event can make another tick necessary.


@dataclass(frozen=True)
class FollowCopies(Reply):
    loading: Sequence[str]  # The GPUs whose job copies and loads by itself.


@dataclass(frozen=True)
class TickSoon(Action):
    pass


class Topic(enum.Enum):
    """The subject of a logged line. It decides how Save a report treats that line."""

    OTHER = enum.auto()
    SETBACK = enum.auto()  # A prompt has got no job, or has lost it. The line may quote a node's error.
    CHILD = enum.auto()  # A child cannot start, crashes or hangs. The line quotes no prompt.


@dataclass(frozen=True)
class Log(Action):
    text: str
    is_warning: bool = False
    topic: Topic = Topic.OTHER


@dataclass(frozen=True)
class StartChild(Action):
    child: int
    lowers_integrity: bool
    reason: str
    gpu: GPU | None = None  # It is None for the child that prepares a guest's data on the CPU.

    @property
    def gpu_uuid(self) -> str:
        return self.gpu.uuid if self.gpu else ""


@dataclass(frozen=True)
class StopChild(Action):
    child: int
    reason: str
    frees_gpu: bool = False  # It is a child, whose memory the GPU's next owner needs.


@dataclass(frozen=True)
class UnloadChild(Action):
    """Has a worker drop its models and its cache after its present job."""

    child: int


@dataclass(frozen=True)
class UnloadGuest(Action):
    """Does the same for a guest."""

    gpu: str


@dataclass(frozen=True)
class CloseGuest(Action):
    """Ends the guest on another PC's GPU, if there is one. A job's driver starts it."""

    gpu: str


@dataclass(frozen=True)
class PrepareJob(Action):
    """The driver answers with JobPrepared or JobNotPrepared."""

    job: Job
    sent: Mapping[str, Outputs]  # By node: the outputs that the child gets from ComfyUI.
    epoch: int  # A child drops its cache when this changes.


@dataclass(frozen=True)
class SendJob(Action):
    job: Job
    child: int
    direct_children: int = 0  # See SharePinnedRAM.


@dataclass(frozen=True)
class CancelJob(Action):
    job: Job
    child: int
    reason: str


@dataclass(frozen=True)
class DiscardJob(Action):
    """Frees the results of a job that the core has forgotten."""

    job: Job
    reason: str


@dataclass(frozen=True)
class FailCheck(Action):
    """Notes that a check has ended without a result, so that it is not listed again."""

    job: Job
    note: str


@dataclass(frozen=True)
class SharePinnedRAM(Action):
    """Divides ComfyUI's limit for pinned RAM between ComfyUI and the children that hold models."""

    children: int


@dataclass(frozen=True)
class FreeCluster(Action):
    flags: Mapping[str, bool]  # Those of ComfyUI's POST /free.
    reason: str


@dataclass(frozen=True)
class FreeGPU(Action):
    gpu: str  # In the form node/device.
    reason: str


@dataclass(frozen=True)
class ReadEstimates(Action):
    """The driver answers with EstimatesRead, also after an error."""

    subject: Subject
    item: Queued
    household: Household
    direct_gpus: frozenset[str]  # These GPUs have a worker for the prompt. The others would get a split model.


@dataclass(frozen=True)
class SaveTimes(Action):
    times: StoredTimes


@dataclass(frozen=True)
class SaveOrigins(Action):
    origins: StoredOrigins


class Outbox:
    """Collects the actions of one step."""

    def __init__(self) -> None:
        self._actions: list[Action] = []

    def add(self, action: Action) -> None:
        self._actions.append(action)

    def log(self, text: str, topic: Topic = Topic.OTHER) -> None:
        self.add(Log(text, topic=topic))

    def warn(self, text: str, topic: Topic = Topic.OTHER) -> None:
        self.add(Log(text, is_warning=True, topic=topic))

    def tick_soon(self) -> None:
        self.add(TickSoon())

    def take(self) -> list[Action]:
        actions = self._actions
        self._actions = []
        return actions
