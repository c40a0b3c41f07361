# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A plan: how one prompt is divided between ComfyUI and a child process. planner.py makes plans."""

from __future__ import annotations

import dataclasses
import enum
import functools
import re
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from . import graph
from .graph import Link, Node, Prompt, ancestors, links

if TYPE_CHECKING:
    from .moves import Move

INPUT_NODE = "DistorchLookaheadInput"  # replaces a node whose outputs only ComfyUI can compute
PRELOAD_NODE = "DistorchLookaheadPreload"  # moves a model to a child's GPU before Run
LOADER_PREFIX = "DistorchLoad"
RUN_ON_CLUSTER = "DistorchRunOnCluster"
CHAINING_CLASSES = re.compile("shark.*sampler", re.IGNORECASE)  # RES4LYF's samplers, whose LATENT holds their model


class Mode(enum.Enum):
    EXPLICIT = enum.auto()  # the prompt's loaders stay as they are
    OTHER_PCS = enum.auto()  # they are replaced only if another PC samples the prompt
    SHARED = enum.auto()  # they are replaced for the whole cluster


@dataclasses.dataclass(frozen=True)
class NodeClass:
    outputs: tuple[str, ...]  # types
    obstacle: str = ""  # why no child may run it; completes a sentence that begins with the node
    is_pure: bool = False  # it has no side effects, so ComfyUI may run it early or twice
    is_for_guests: bool = False  # every other PC accepts it in a direct job
    is_for_confined_guests: bool = False  # A PC that confines native reads accepts it.
    is_for_consenting_guests: bool = False  # A PC accepts it if its owner has allowed all installed nodes.
    is_builtin: bool = False  # It belongs to ComfyUI or to this pack.
    needs_own_weights: bool = False  # Only the job of an output_plan can run it.
    is_output: bool = False
    begins_loop: bool = False  # ComfyUI runs copies of the nodes after it, which no job can know.
    is_lazy: bool = False  # it decides at run time which inputs it needs
    may_change: bool = False  # it has IS_CHANGED, or shows its output even from the cache
    may_be_listed: bool = False  # It would be pure if the user listed it.
    local_sockets: tuple[int, ...] = ()  # Only ComfyUI can read the values of these outputs.
    is_pure_for: Callable[[Node], bool] | None = None  # If it is set, is_pure holds only for the nodes that it accepts.


class MissingFile(NamedTuple):
    """A file that a prompt names, that ComfyUI lacks, and that a guest child can load on its own PC."""

    name: str  # As the prompt has it.
    is_embedding: bool
    listed: tuple[tuple[str, str], ...]  # The kind of folder and the full name of each file that it may mean.
    pcs: tuple[str, ...]


class Cut(NamedTuple):
    """The nodes of one job."""

    prompt: Prompt
    targets: list[str]
    sent: list[str]  # nodes that are replaced by ComfyUI's outputs
    missing: list[str]  # of Plan.inputs

    def with_loaders(self, loaders: Prompt) -> Cut:
        return self._replace(prompt={node: loaders.get(node, value) for node, value in self.prompt.items()})


@dataclasses.dataclass(frozen=True)
class Plan:
    """How one prompt is divided between ComfyUI and a child. It has no targets if nothing can be sampled ahead."""

    mode: Mode = Mode.EXPLICIT
    # By node id, each after its ancestors. A digest covers a node's class, inputs and ancestors, but not their files.
    digests: dict[str, str] = dataclasses.field(default_factory=dict)
    classes: dict[str, NodeClass] = dataclasses.field(default_factory=dict)
    objects: frozenset[Link] = frozenset()  # the outputs that hold a model
    unused_objects: frozenset[Link] = frozenset()  # the same for the unconnected outputs of sampled nodes
    samplers: frozenset[str] = frozenset()  # including those that stay in ComfyUI
    sampled: frozenset[str] = frozenset()  # samplers and their descendants
    moves: dict[str, Move] = dataclasses.field(default_factory=dict)  # the loaders whose models another GPU may have
    # It has the loaders of each sampler's diffusion models.
    loaders: dict[str, frozenset[str]] = dataclasses.field(default_factory=dict)
    files: frozenset[str] = frozenset()  # the digests of those loaders
    weights: frozenset[str] = frozenset()  # the digests of the LoRAs, merges and ControlNets of those models
    shape: str = ""  # equal for prompts that are equally much work
    steps: int = 0  # estimated, of all samplers
    forwards_per_step: int = 1
    steps_at_once: int = 1  # 2 if a sampler may finish its steps in pairs
    is_video: bool = False  # see sizes.has_video
    child_prompt: Prompt = dataclasses.field(default_factory=dict)
    targets: tuple[str, ...] = ()  # the nodes that the child is asked for
    # These nodes have only data. Each has the sockets that the child uses.
    shareable: dict[str, frozenset[int]] = dataclasses.field(default_factory=dict)
    # ComfyUI must send these shareable nodes. Each has the reason.
    inputs: dict[str, str] = dataclasses.field(default_factory=dict)
    key: str = ""  # equal for prompts with the same job
    obstacle: str = ""  # names the node that keeps a sampler in ComfyUI, or is empty
    # These are the loaders of moves in child_prompt, as the user has them.
    users_loaders: Prompt = dataclasses.field(default_factory=dict)
    direct_obstacle: str = ""  # a clause on why a child cannot run it with those loaders
    guest_inputs: frozenset[str] = frozenset()  # the nodes whose data a child on this PC computes for a guest child
    guest_obstacle: str = ""  # a clause on why a guest child on another PC cannot run this plan; see output_plan
    unlisted_node: str = ""  # It names a node of the job that only a guest with confined reads runs.
    consent_node: str = ""  # It names a node that a guest runs only if its owner has allowed all installed nodes.
    # A clause on why only a direct child can run it. Its moves then have no replacing nodes.
    agent_obstacle: str = ""
    # The files of replaced loaders that ComfyUI lacks, each with the PCs that have it. Those PCs may be absent now.
    remote_files: dict[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    remote_loaders: frozenset[str] = frozenset()  # the loaders of those files, which ComfyUI itself cannot run
    # These loaders are not replaced. Each has its Move.obstacle.
    staying: dict[str, str] = dataclasses.field(default_factory=dict)
    # The plan of a direct job that runs all costly nodes, also with models that no agent can load. It may be None.
    output_plan: Plan | None = None
    has_unknown_work: bool = False  # That job computes more than ComfyUI's own samplers, encoders and decoders.
    adoptable: frozenset[str] = frozenset()  # The nodes of the job that may turn out to be costly.
    transforming: frozenset[str] = frozenset()  # The nodes of the job that make images or latents from tensors.
    skippable_loaders: frozenset[str] = frozenset()  # In an output_plan: see job_data/sole_copies.py.
    # It names the proof that another version of ComfyUI needs, and is empty if there can be none. See version_keys.py.
    version_key: str = ""
    missing_files: tuple[MissingFile, ...] = ()  # Only a guest on a PC that has them all can run its output_plan.
    missing_loaders: frozenset[str] = frozenset()  # In an output_plan: the nodes that load those. ComfyUI skips them.

    @property
    def is_empty(self) -> bool:
        return not self.digests

    @property
    def needs_guest(self) -> bool:
        """Whether neither ComfyUI nor an agent can compute it, because of its missing files."""
        return bool(self.missing_files and self.agent_obstacle)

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
        """Is equal for prompts that run the same code with the same diffusion models, whatever their sizes."""
        nodes = {
            (value["class_type"], str(value["inputs"].get("sampler_name"))) for value in self.child_prompt.values()
        }
        return graph.digest([sorted(self.models), sorted(nodes)])

    @functools.cached_property
    def sampler_digests(self) -> frozenset[str]:
        return frozenset(self.digests[node] for node in self.loaders)

    @functools.cached_property
    def input_sockets(self) -> dict[str, frozenset[int]]:
        """The inputs of this plan and of its output_plan, each with the sockets that their jobs use."""
        sockets = dict(self.output_plan.input_sockets) if self.output_plan else {}
        own = () if self.direct_obstacle else self.inputs  # A split model needs no data ahead of its turn.
        sockets.update({node: self.shareable[node].union(sockets.get(node, ())) for node in own})
        return sockets

    @functools.cached_property
    def for_guest(self) -> Plan:
        """This plan for a guest. Its CPU rounds a resized image differently, so ComfyUI takes that one too."""
        on_this_pc = ancestors(self.child_prompt, self.guest_inputs)
        return dataclasses.replace(self, adoptable=(self.adoptable | self.transforming).difference(on_this_pc))

    def list_guest_data(self, prompt: Prompt, targets: list[str]) -> list[str]:
        """Returns the guest_inputs that a job needs, and that ComfyUI has not computed. prompt has the job's nodes."""
        needed = ancestors(prompt, targets, self.guest_inputs.__contains__)
        return [node for node in needed if node in self.guest_inputs and prompt[node]["class_type"] != INPUT_NODE]

    def list_costly(self) -> list[str]:
        """Returns the shareable nodes that use a model."""
        return [node for node in self.shareable if not self.objects.isdisjoint(links(self.child_prompt[node]).values())]

    def is_data_node(self, node: str) -> bool:
        """Returns whether the child computes a node before the samplers, only from data, and it returns only data."""
        is_computed = node in self.shareable and self.child_prompt[node]["class_type"] != INPUT_NODE
        return is_computed and node not in self.sampled and node not in self.list_costly()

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
