# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The GPUs that can take jobs. A PC without a GPU counts as one if the cluster has no GPU at all."""

from __future__ import annotations

import dataclasses
import functools
from typing import NamedTuple


class Identity(NamedTuple):
    """A GPU with its current software. Checks, proofs and failures apply only while all fields stay equal."""

    name: str
    device: str
    driver: str  # Empty if the agent reports none.
    version: str  # That of distorch, followed by the numerics classes, which include PyTorch's version.


@dataclasses.dataclass(frozen=True)
class GPU:
    name: str  # "attic" for the only GPU of another PC, and otherwise "attic/cuda:1".
    identity: Identity
    excludes: tuple[str, ...] = ()  # The nodes and devices that a deployment must exclude to use only this GPU.
    absence: str = ""  # A clause on why it takes no jobs, or "" if it does.
    key: str = ""  # Identifies it in the user's settings, also if the GPUs are renumbered.
    device: str = ""  # Its name on its node, such as "cuda:1".
    model: str = ""
    is_local: bool = False  # It is in ComfyUI's PC.
    is_on: bool = True  # By the user's choice, or by default.
    memory_bytes: int = 0
    free_bytes: int = 0
    lost_cause: str = ""  # Why its agent cannot open it.
    former_identity: Identity | None = None  # That of its whole PC, under which earlier releases stored checks.

    @property
    def node(self) -> str:
        return find_node(self.name)


def find_node(gpu: str) -> str:
    return gpu.partition("/")[0]


@dataclasses.dataclass(frozen=True)
class Candidates:
    """The GPUs that have the models of one workflow, or can load them."""

    home: tuple[str, ...] = ()  # Those of the first replicas, which ComfyUI's own prompts use.
    home_seconds: float = 0.0  # The cluster's forecast of a forward there.
    seconds: dict[str, float] = dataclasses.field(default_factory=dict)  # The same, by the other ready GPUs.
    other_classes: dict[str, str] = dataclasses.field(default_factory=dict)  # The numerics classes that differ.
    replica_count: int = 0  # Of the other GPUs, including those that still load.
    spare_count: int = 0  # Of the usable GPUs but one. Those that share each step now may get replicas later.
    is_loaded: bool = False  # All models and parts are. It is known only while the queue has several workflows.

    @property
    def has_idle(self) -> bool:
        return 0 < len(self.home) <= self.spare_count

    @property
    def all_seconds(self) -> dict[str, float]:
        """The time of a forward by each GPU that has the whole model, including the first replica's."""
        return {**self.seconds, self.home[0]: self.home_seconds} if len(self.home) == 1 else self.seconds


@dataclasses.dataclass(frozen=True)
class Household:
    """All GPUs of the cluster except ComfyUI's own."""

    gpus: tuple[GPU, ...] = ()
    excluded: tuple[str, ...] = ()  # The names of the GPUs that have failed a check.

    @functools.cached_property
    def usable(self) -> tuple[GPU, ...]:
        return tuple(gpu for gpu in self.gpus if not gpu.absence and gpu.name not in self.excluded)

    @functools.cached_property
    def others(self) -> tuple[str, ...]:
        """The names of the usable GPUs."""
        return tuple(gpu.name for gpu in self.usable)

    @functools.cached_property
    def candidates(self) -> Candidates:
        """The candidates for a prompt with ComfyUI's loaders. Only a job can compare a GPU with ComfyUI's own model."""
        count = len(self.others)
        return Candidates(seconds=dict.fromkeys(self.others, 0.0), replica_count=count, spare_count=count)

    @property
    def shared_excludes(self) -> tuple[str, ...]:
        """The GPUs that take no part in a shared image."""
        return tuple(gpu.name for gpu in self.gpus if gpu.name in self.excluded or not gpu.is_on)

    def find(self, name: str) -> GPU | None:
        return next((gpu for gpu in self.gpus if gpu.name == name), None)

    def resolve(self, name: str) -> GPU | None:
        """Returns the usable GPU that a user's name means. The name of a PC means its GPU with the most memory."""
        matching = [gpu for gpu in self.usable if name in (gpu.node, f"{gpu.node}/{gpu.device}")]
        return max(matching, key=lambda gpu: gpu.memory_bytes, default=None)

    def has_excluded_on_pc(self, name: str) -> bool:
        """Returns whether a GPU of the same PC is excluded. A replica's name does not always tell its device."""
        return any(find_node(excluded) == find_node(name) for excluded in self.excluded)
