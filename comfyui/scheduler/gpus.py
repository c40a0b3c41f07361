# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The other GPUs. A PC without a GPU counts as one if the cluster has no GPU at all."""

from __future__ import annotations

import dataclasses
import functools
from typing import NamedTuple

from ..prompts.plan import WorkerKind
from .reasons import Reason

SWITCHED_OFF = Reason.SWITCHED_OFF()  # This is the absence of a GPU that the user has switched off.
NO_COMFYUI = Reason.NO_COMFYUI()


class Identity(NamedTuple):
    """A GPU with its current software. Checks, proofs and failures apply only while all fields stay equal."""

    name: str  # That of its PC. The GPU's own name changes when it is renumbered, or when the PC gains a GPU.
    device: str  # Its model and UUID. For a whole PC, it lists those of all GPUs.
    driver: str  # Empty if the agent reports none.
    version: str  # That of distorch, followed by the numerics classes, which include PyTorch's version.

    def includes(self, gpu: Identity) -> bool:
        """Returns whether this is the identity of a whole PC with several GPUs, of which gpu is one."""
        return (
            self.name == gpu.name
            and self.device != gpu.device
            and set(gpu.device.split(", ")) <= set(self.device.split(", "))
            and set(gpu.driver.split(", ")) <= {"", *self.driver.split(", ")}
            and set(gpu.version.split()) <= set(self.version.split())
        )


@dataclasses.dataclass(frozen=True)
class GPU:
    name: str  # "attic" for the only GPU of another PC, and otherwise "attic/cuda:1".
    identity: Identity
    excludes: tuple[str, ...] = ()  # The nodes and devices that a deployment must exclude to use only this GPU.
    absence: str = ""  # A clause on why it cannot be used, or "" if it can.
    key: str = ""  # Identifies it in the user's settings, also if the GPUs are renumbered.
    device: str = ""  # Its name on its node, such as "cuda:1".
    model: str = ""
    equals_own: bool = False  # It is the same model as ComfyUI's GPU.
    is_local: bool = False  # It is in ComfyUI's PC.
    is_on: bool = True  # By the user's choice, or by default.
    memory_bytes: int = 0
    free_bytes: int = 0  # No plan has reserved this memory, but other programs may hold it.
    slot_rate: float = 0.0  # Bytes per second between it and shared RAM, as its agent has measured them, or 0.
    own_slot_rate: float = 0.0  # The same for ComfyUI's GPU. Only a GPU in ComfyUI's PC has it.
    pinnable_bytes: int | None = None  # The RAM that its agent may pin, or None without a limit.
    is_full: bool = False  # Other programs hold memory that a model needs.
    lost_cause: str = ""  # Why its agent cannot open it.
    is_claimed: bool = False  # ComfyUI's workflows use it as a further GPU. At most a child may use it too.
    is_duplicate: bool = False  # Another agent of its PC lists it too.
    uuid: str = ""  # It is set if a child can open this GPU. A GPU without a UUID has its device's name here.
    accepts_guests: bool = False  # It is in another PC, whose agent starts a guest for jobs.
    confines_guests: bool = False  # Its guest's reads are limited, so that guest also runs unlisted nodes.
    allows_all_nodes: bool = False  # Its owner lets its guest run the nodes of all installed packs.
    direct_obstacle: str = NO_COMFYUI  # A clause on why it has no worker, with the fix.

    @property
    def is_withheld(self) -> bool:
        """Whether even the work that the coordinator places must stay off it."""
        return not self.is_on or self.is_claimed or self.is_duplicate

    @property
    def rounds_like_own(self) -> bool:
        """Whether its guest can be bit-identical with ComfyUI. One on a CPU serves only a ComfyUI without a GPU."""
        return self.equals_own or self.device == "cpu"

    @property
    def worker_kind(self) -> WorkerKind:
        if not self.accepts_guests:
            return WorkerKind.LOCAL
        if self.allows_all_nodes:
            return WorkerKind.CONSENTING
        return WorkerKind.CONFINED if self.confines_guests else WorkerKind.UNCONFINED

    @property
    def takes_direct_jobs(self) -> bool:
        return bool(self.uuid) or self.accepts_guests

    @property
    def holds_agents_model(self) -> bool:
        return self.free_bytes < self.memory_bytes

    @property
    def node(self) -> str:
        return find_node(self.name)

    @property
    def path(self) -> str:
        """Its name in the form node/device, even if its PC has no other GPU."""
        return f"{self.node}/{self.device}"


def find_node(gpu: str) -> str:
    return gpu.partition("/")[0]


@dataclasses.dataclass(frozen=True)
class Household:
    """All GPUs of the cluster except ComfyUI's own."""

    gpus: tuple[GPU, ...] = ()
    excluded: tuple[str, ...] = ()  # The names of the GPUs that have failed a check.
    nodes: tuple[str, ...] = ()  # The names of all nodes, including ComfyUI's own and the absent ones.

    @functools.cached_property
    def _by_name(self) -> dict[str, GPU]:
        return {gpu.name: gpu for gpu in reversed(self.gpus)}

    @functools.cached_property
    def usable(self) -> tuple[GPU, ...]:
        return tuple(gpu for gpu in self.gpus if not gpu.absence and gpu.name not in self.excluded)

    @functools.cached_property
    def others(self) -> tuple[str, ...]:
        """The names of the usable GPUs."""
        return tuple(gpu.name for gpu in self.usable)

    @property
    def shared_excludes(self) -> tuple[str, ...]:
        """The GPUs that take no part in a shared image."""
        return tuple(gpu.name for gpu in self.gpus if gpu.name in self.excluded or gpu.is_withheld)

    @property
    def helper_names(self) -> set[str]:
        """The names in an answer that mean a usable GPU. That of ComfyUI's PC means ComfyUI's own GPU."""
        return {*self.others, *(gpu.node for gpu in self.usable if not gpu.is_local)}

    def find(self, name: str) -> GPU | None:
        return self._by_name.get(name)

    def list_excludes(self, name: str) -> tuple[str, ...]:
        """Returns the excludes that leave only one GPU, or only its PC while that is absent."""
        gpu = self.find(name)
        return gpu.excludes if gpu else tuple(node for node in self.nodes if node != find_node(name))

    def look_up(self, name: str) -> GPU | None:
        """Returns the listed GPU for any spelling: its key, its name, "attic/cuda:0", or the name of its PC.

        The name of a PC means its usable GPU with the most memory.
        """
        matching = [gpu for gpu in self.gpus if name and name in (gpu.key, gpu.name, gpu.node, gpu.path)]
        return max(matching, key=lambda gpu: (gpu.name in self.others, gpu.memory_bytes), default=None)

    def resolve(self, name: str) -> GPU | None:
        """Returns the GPU that a name means, if that GPU is usable."""
        gpu = self.look_up(name)
        return gpu if gpu is not None and gpu.name in self.others else None

    def explain_absence(self, name: str) -> str:
        """Returns a clause on why resolve finds no GPU for a name."""
        gpu = self.look_up(name)
        if gpu is None:
            return Reason.UNKNOWN_GPU(name=name)
        return Reason.LEFT_OUT(gpu=gpu.name, absence=gpu.absence or Reason.FAILED_CHECK())
