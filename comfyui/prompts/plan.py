# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A plan: the facts of one prompt, its job and its split model. planner.py makes plans."""

from __future__ import annotations

import dataclasses
import enum
import functools
import re
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from . import graph
from .graph import Link, Node, Prompt, ancestors, links
from .refusals import NO_SAMPLER, Obstacle, Refusal

if TYPE_CHECKING:
    from .moves import Move

INPUT_NODE = "DistorchLookaheadInput"  # replaces a node whose outputs only ComfyUI can compute
PRELOAD_NODE = "DistorchLookaheadPreload"  # moves a model to a child's GPU before Run
PARTNER_NODE = "DistorchLookaheadPartner"  # replaces a sampler in a job that computes parts of its steps
LOADER_PREFIX = "DistorchLoad"
RUN_ON_CLUSTER = "DistorchRunOnCluster"
CHAINING_CLASSES = re.compile("shark.*sampler", re.IGNORECASE)  # RES4LYF's samplers, whose LATENT holds their model
# These follow from the user's choices or from a prompt's purpose, so the tab does not report them as obstacles.
UNREPORTED = (Obstacle.NO_SAMPLER, Obstacle.EXPLICIT_LOADER)


class Mode(enum.Enum):
    EXPLICIT = enum.auto()  # the prompt's loaders stay as they are
    OTHER_PCS = enum.auto()  # they are replaced only if another PC samples the prompt
    SHARED = enum.auto()  # they are replaced for the whole cluster


class WorkerKind(enum.Enum):
    """The node classes that a worker accepts. Each kind accepts those of the later kinds."""

    LOCAL = enum.auto()  # A child in ComfyUI's PC.
    # A consenting guest with ComfyUI's code. It also runs the packs' models before the samplers, and uses its own
    # copies of the files that cannot travel.
    WITH_PACKS = enum.auto()
    CONSENTING = enum.auto()  # A guest whose owner has allowed all installed nodes.
    CONFINED = enum.auto()  # A guest on a PC that confines native reads.
    UNCONFINED = enum.auto()  # Any other guest.


@dataclasses.dataclass(frozen=True)
class NodeClass:
    outputs: tuple[str, ...]  # types
    obstacle: str = ""  # why no child may run it; completes a sentence that begins with the node
    is_pure: bool = False  # it has no side effects, so ComfyUI may run it early or twice
    is_for_guests: bool = False  # Every other PC accepts it in a job.
    is_for_confined_guests: bool = False  # A PC that confines native reads accepts it.
    is_for_consenting_guests: bool = False  # A PC accepts it if its owner has allowed all installed nodes.
    is_builtin: bool = False  # It belongs to ComfyUI or to this pack.
    needs_own_weights: bool = False  # It cannot run with a split model.
    is_output: bool = False
    begins_loop: bool = False  # ComfyUI runs copies of the nodes after it, which no job can know.
    is_lazy: bool = False  # it decides at run time which inputs it needs
    may_change: bool = False  # it has IS_CHANGED, or shows its output even from the cache
    may_be_listed: bool = False  # It would be pure if the user listed it.
    local_sockets: tuple[int, ...] = ()  # Only ComfyUI can read the values of these outputs.
    is_pure_for: Callable[[Node], bool] | None = None  # If it is set, is_pure holds only for the nodes that it accepts.


class MissingFile(NamedTuple):
    """A file that a prompt names, that ComfyUI lacks, and that a guest can load on its own PC."""

    name: str  # As the prompt has it.
    is_embedding: bool
    listed: tuple[tuple[str, str], ...]  # The kind of folder and the full name of each file that it may mean.
    pcs: tuple[str, ...]


class Cut(NamedTuple):
    """The nodes of one job."""

    prompt: Prompt
    targets: list[str]
    sent: list[str]  # nodes that are replaced by ComfyUI's outputs
    missing: list[str]  # of JobPlan.inputs


@dataclasses.dataclass(frozen=True, eq=False)
class JobPlan:
    """The nodes that a worker runs with the user's own loaders. ComfyUI adopts the outputs of the costly ones."""

    # Each node follows its ancestors. An INPUT_NODE stands for a node that only ComfyUI can run.
    child_prompt: Prompt = dataclasses.field(default_factory=dict)
    classes: Mapping[str, NodeClass] = dataclasses.field(default_factory=dict)  # It covers at least those nodes.
    targets: tuple[str, ...] = ()  # The nodes that the worker is asked for.
    samplers: frozenset[str] = frozenset()
    users_loaders: Prompt = dataclasses.field(default_factory=dict)  # The nodes that load models.
    # These nodes have only data, which ComfyUI may send. Each has the sockets that the job uses.
    shareable: dict[str, frozenset[int]] = dataclasses.field(default_factory=dict)
    inputs: dict[str, Refusal] = dataclasses.field(default_factory=dict)  # ComfyUI must send these shareable nodes.
    guest_inputs: frozenset[str] = frozenset()  # A child on this PC computes the data of these nodes for a guest.
    adoptable: frozenset[str] = frozenset()  # These nodes may turn out to be costly.
    skippable_loaders: frozenset[str] = frozenset()  # See job_data/sole_copies.py.
    missing_loaders: frozenset[str] = frozenset()  # They load Plan.missing_files, so ComfyUI skips them.
    has_unknown_work: bool = False  # It computes more than ComfyUI's own samplers, encoders and decoders.
    unshareable: dict[str, Refusal] = dataclasses.field(default_factory=dict)  # Samplers whose models it cannot build.
    left_out: Refusal | None = None  # Why the first costly node outside the job stays in ComfyUI.

    def runs(self, node: str) -> bool:
        return node in self.child_prompt and self.child_prompt[node]["class_type"] != INPUT_NODE

    def list_guest_data(self, prompt: Prompt, targets: list[str]) -> list[str]:
        """Returns the guest_inputs that a job needs, and that ComfyUI has not computed. prompt has the job's nodes."""
        needed = ancestors(prompt, targets, self.guest_inputs.__contains__)
        return [node for node in needed if node in self.guest_inputs and prompt[node]["class_type"] != INPUT_NODE]

    def cut(self, is_held: Callable[[str], bool], unavailable: Collection[str] = ()) -> Cut:
        """Returns the job without the nodes whose outputs ComfyUI has.

        It also omits the targets that need unavailable outputs.
        """
        held = set(filter(is_held, self.shareable))
        lost = set(unavailable) - held
        done = set(ancestors(self.child_prompt, held))
        if lost:
            done |= graph.find_dependents(self.child_prompt, self.targets, lost.__contains__, held.__contains__)
        targets = [node for node in self.targets if node not in done]
        order = ancestors(self.child_prompt, targets, held.__contains__)
        prompt = {node: make_stand_in(INPUT_NODE) if node in held else self.child_prompt[node] for node in order}
        missing = [node for node in order if node in self.inputs and node not in held]
        return Cut(prompt, targets, [node for node in order if node in held], missing)


@dataclasses.dataclass(frozen=True)
class SplitPlan:
    """The loaders that a split model replaces, and the nodes that then get the cluster's models."""

    moves: dict[str, Move]  # By loader. Each has a replacing node.
    nodes: frozenset[str]  # Any other node gets ComfyUI's own models.
    remote_loaders: frozenset[str] = frozenset()  # ComfyUI lacks their files, so it cannot run them itself.
    left_out: Refusal | None = None  # Why the first sampler outside those nodes keeps ComfyUI's model.

    @property
    def replacements(self) -> Prompt:
        """The replacing loaders of those nodes."""
        return {node: move.node for node, move in self.moves.items() if move.node and node in self.nodes}


@dataclasses.dataclass(frozen=True)
class Plan:
    """The facts of a prompt, its job for each kind of worker, and its split model. Each of those may be refused.

    A prompt without a model that could leave ComfyUI has an empty plan, which has only refusals.
    """

    mode: Mode = Mode.EXPLICIT
    key: str = ""  # It is equal for prompts with the same job.

    # These facts are about the nodes.
    prompt: Prompt = dataclasses.field(default_factory=dict)  # The nodes that may run, each after its ancestors.
    # By node id, each after its ancestors. A digest covers a node's class, inputs and ancestors, but not their files.
    digests: dict[str, str] = dataclasses.field(default_factory=dict)
    classes: dict[str, NodeClass] = dataclasses.field(default_factory=dict)
    objects: frozenset[Link] = frozenset()  # The outputs that hold a model.
    unused_objects: frozenset[Link] = frozenset()  # The same for the unconnected outputs of sampled nodes.
    samplers: frozenset[str] = frozenset()  # Including those that stay in ComfyUI.
    sampled: frozenset[str] = frozenset()  # The samplers and their descendants.
    shareable: frozenset[str] = frozenset()  # The nodes whose data may serve a later prompt.

    # These facts are about the models.
    # It has the loaders of the diffusion models of each sampler that another GPU may compute.
    loaders: dict[str, frozenset[str]] = dataclasses.field(default_factory=dict)
    model_links: dict[str, tuple[Link, ...]] = dataclasses.field(default_factory=dict)  # See Dataflow.list_model_links.
    movable: dict[str, Move] = dataclasses.field(default_factory=dict)  # Loaders whose models another GPU may have.
    unreplaced: dict[str, Refusal] = dataclasses.field(default_factory=dict)  # Listed loaders without a replacement.
    files: frozenset[str] = frozenset()  # The digests of the diffusion models' loaders.
    listed_loaders: frozenset[str] = frozenset()  # The table of moves.py has their classes, so their code is known.
    file_nodes: frozenset[str] = frozenset()  # These nodes name a model file that this PC has.
    weights: frozenset[str] = frozenset()  # The digests of the LoRAs, merges and ControlNets of those models.
    # The loaders' files that ComfyUI lacks, each with the PCs that have it. Those PCs may be absent now.
    remote_files: dict[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    missing_files: tuple[MissingFile, ...] = ()  # Only a guest on a PC that has them all can run the job.

    # These facts are about the samplers' work, as far as the prompt's constants show it.
    shape: str = ""  # It is equal for prompts that are equally much work.
    steps: int = 0  # Of all samplers.
    forwards_per_step: int = 1
    steps_at_once: int = 1  # It is 2 if a sampler may finish its steps in pairs.
    is_video: bool = False  # See sizes.has_video.
    has_tokens: bool = False  # Its forwards can probably be divided by tokens. See workers/planning/tokens.py.

    jobs: Mapping[WorkerKind, JobPlan | Refusal] = dataclasses.field(default_factory=lambda: refuse_jobs(NO_SAMPLER))
    # By GPU: the job of each guest with packs whose gaps are known. It takes the place of the one in jobs.
    pack_jobs: Mapping[str, JobPlan | Refusal] = dataclasses.field(default_factory=dict)
    split: SplitPlan | Refusal = NO_SAMPLER
    # It names the proof that another version of ComfyUI needs, and is empty if there can be none. See version_keys.py.
    version_key: str = ""

    @property
    def is_empty(self) -> bool:
        return not self.digests

    def read_job(self, worker: WorkerKind, gpu: str = "") -> JobPlan | Refusal:
        job = self.jobs[worker]
        return self.pack_jobs.get(gpu, job) if worker is WorkerKind.WITH_PACKS and isinstance(job, JobPlan) else job

    def find_job(self, worker: WorkerKind = WorkerKind.LOCAL, gpu: str = "") -> JobPlan | None:
        """Returns None if that kind of worker is refused. A guest's job has no node that the local one lacks.

        A shared prompt gets no job. Its plan has jobs only to forecast the other routes of its workflow.
        """
        job = self.read_job(worker, gpu)
        return job if isinstance(job, JobPlan) and self.mode is not Mode.SHARED else None

    def find_split(self) -> SplitPlan | None:
        return self.split if isinstance(self.split, SplitPlan) else None

    @property
    def can_move(self) -> bool:
        """Whether it has a job or a split model."""
        return bool(self.find_job() or self.find_split())

    @property
    def needs_worker(self) -> bool:
        """Whether it has a job, and no split model."""
        return bool(self.find_job()) and not self.find_split()

    @property
    def refusal(self) -> Refusal | None:
        """Why a prompt that could have moved has neither a job nor a split model, or None."""
        job = self.jobs[WorkerKind.LOCAL]
        lacks_file = isinstance(job, Refusal) and job.obstacle is Obstacle.REMOTE_FILE  # An agent could read that.
        parts = (self.split, job) if lacks_file or self.mode is Mode.SHARED else (job, self.split)
        refusals = (each for each in parts if isinstance(each, Refusal) and each.obstacle not in UNREPORTED)
        return None if self.can_move else next(refusals, None)

    @property
    def needs_guest(self) -> bool:
        """Whether neither ComfyUI nor an agent can compute it, because of its missing files."""
        return bool(self.missing_files) and not self.find_split()

    @functools.cached_property
    def models(self) -> frozenset[str]:
        """Identifies a workflow: the prompts that use the same deployments of diffusion models."""
        return self.files and self.files | {self.mode.name}

    @functools.cached_property
    def kind(self) -> str:
        """Is equal for prompts that take equally long."""
        return f"{self.mode.name} {self.shape}"

    @functools.cached_property
    def structure(self) -> str:
        """Is equal for prompts whose jobs run the same code with the same diffusion models, whatever their sizes."""
        values = (self.find_job() or NO_JOB).child_prompt.values()
        nodes = {(value["class_type"], str(value["inputs"].get("sampler_name"))) for value in values}
        return graph.digest([sorted(self.models), sorted(nodes)])

    @functools.cached_property
    def sampler_digests(self) -> frozenset[str]:
        return frozenset(self.digests[node] for node in self.loaders)

    @functools.cached_property
    def input_sockets(self) -> dict[str, frozenset[int]]:
        """The nodes whose data ComfyUI must send for a job, each with the sockets that the job uses."""
        job = self.find_job() or NO_JOB
        return {node: job.shareable[node] for node in job.inputs}

    def takes_model(self, node: str) -> bool:
        return not self.objects.isdisjoint(links(self.prompt[node]).values())


def refuse_jobs(refusal: Refusal) -> dict[WorkerKind, JobPlan | Refusal]:
    return dict.fromkeys(WorkerKind, refusal)


NO_JOB = JobPlan()


def find_cluster_loaders(prompt: Prompt) -> Prompt:
    return {node: value for node, value in prompt.items() if value["class_type"].startswith(LOADER_PREFIX)}


def find_cluster_node(prompt: Prompt) -> str:
    """Returns the first node with which a user has put a model on the cluster, or ""."""
    return next(
        (node for node, value in prompt.items() if value["class_type"].startswith((LOADER_PREFIX, RUN_ON_CLUSTER))), ""
    )


def make_stand_in(name: str, /, **inputs: Any) -> Node:
    return {"class_type": name, "inputs": inputs}


def replace_loader(prompt: Prompt, node: str, found: dict[str, Move]) -> Node:
    """Returns a node as it is with the pack's loaders, which have no output with their file's name."""
    if node in found:
        return graph.with_inputs(found[node].node or prompt[node], {})
    sources = links(prompt[node]).items()
    names = {
        name: found[source].name
        for name, (source, socket) in sources
        if source in found and found[source].name_output == socket
    }
    return graph.with_inputs(prompt[node], names)


def is_chained(node: Node) -> bool:
    """Returns whether a sampler takes its model or its ControlNets from its latent."""
    names = links(node).keys()
    has_own = "guider" in names or {"model", "positive"} <= names
    return "latent_image" in names and not has_own and bool(CHAINING_CLASSES.search(node["class_type"]))
