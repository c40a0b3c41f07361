# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The state machine of one GPU: whether its agent or a worker owns it, and whether that worker exists.

A worker is a child in ComfyUI's PC, or a guest. It ends when the agent needs its GPU.
"""

from __future__ import annotations

import enum


class Stage(enum.Enum):
    AGENT = enum.auto()  # The agent owns the GPU, and there is no worker.
    VACANT = enum.auto()  # A worker owns the GPU, and has yet to start.
    DIRECT = enum.auto()  # That worker takes jobs as soon as it is ready.


class Trigger(enum.Enum):
    CLAIM = enum.auto()  # The next prompts are for a worker.
    TAKE = enum.auto()  # The worker starts.
    END = enum.auto()  # It has ended, or is being stopped.
    EVICT = enum.auto()  # The agent gets the GPU.


TRANSITIONS = {
    (Stage.AGENT, Trigger.CLAIM): Stage.VACANT,
    (Stage.VACANT, Trigger.TAKE): Stage.DIRECT,
    (Stage.VACANT, Trigger.EVICT): Stage.AGENT,
    (Stage.DIRECT, Trigger.END): Stage.VACANT,
}


class IllegalTransition(Exception):
    """It is a bug in the core, which recovery.py handles like any other."""


class Worker:
    def __init__(self, gpu: str, is_guest: bool = False) -> None:
        self.gpu = gpu
        self.is_guest = is_guest  # The GPU is in another PC. A child on this PC holds its jobs.
        self._stage = Stage.AGENT

    @property
    def stage(self) -> Stage:
        return self._stage

    @property
    def owns_gpu(self) -> bool:
        return self._stage is not Stage.AGENT

    @property
    def has_child(self) -> bool:
        return self._stage is Stage.DIRECT

    def apply(self, trigger: Trigger) -> None:
        """Makes a transition. It is the only way to change the stage."""
        if (self._stage, trigger) not in TRANSITIONS:
            raise IllegalTransition(f"{self.gpu} has no transition {trigger.name} from {self._stage.name}")
        self._stage = TRANSITIONS[self._stage, trigger]
