# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The state machine of one GPU: whether its agent or a worker owns it, and whether that worker exists.

A worker is a child in ComfyUI's PC, or a guest. A new one needs as long to start as ComfyUI, so a worker without
models may wait beside the agent's. Its CUDA context counts against the agent's reserve.
"""

from __future__ import annotations

import enum


class Stage(enum.Enum):
    # The agent owns the GPU.
    AGENT = enum.auto()  # There is no worker.
    DUE = enum.auto()  # The same, but one should start, because a queue may follow.
    RELEASING = enum.auto()  # The child may still hold models, so the agent must not compute yet.
    STANDBY = enum.auto()  # The child has no models.
    # A worker owns the GPU.
    VACANT = enum.auto()  # That child has yet to start.
    CLAIMED = enum.auto()  # It has been on standby, and the agent's models stay until it has work.
    HANDOVER = enum.auto()  # It waits for the agent's models to leave. A guest's agent holds its job back instead.
    DIRECT = enum.auto()  # It takes jobs as soon as it is ready.


class Trigger(enum.Enum):
    CLAIM = enum.auto()  # The next prompts are for a worker.
    LEND = enum.auto()  # A split model needs the GPU, and the child has had no models.
    RELEASE = enum.auto()  # The same, but the child has had models.
    EVICT = enum.auto()  # The GPU must be without a child, or a split model needs it and it has none.
    EXPECT_QUEUE = enum.auto()  # All GPUs share an image, and a queue of such prompts would need a child.
    START_STANDBY = enum.auto()  # A child starts beside the agent's models.
    CONFIRM = enum.auto()  # The child has reported that its memory is free.
    NEED_CHILD = enum.auto()  # A job could start.
    TAKE = enum.auto()  # The child begins to use the GPU.
    END = enum.auto()  # The child has ended, or is being stopped.


TRANSITIONS = {
    (Stage.AGENT, Trigger.CLAIM): Stage.VACANT,
    (Stage.AGENT, Trigger.EXPECT_QUEUE): Stage.DUE,
    (Stage.DUE, Trigger.CLAIM): Stage.VACANT,
    (Stage.DUE, Trigger.START_STANDBY): Stage.STANDBY,
    (Stage.DUE, Trigger.EVICT): Stage.AGENT,
    (Stage.RELEASING, Trigger.CONFIRM): Stage.STANDBY,
    (Stage.RELEASING, Trigger.CLAIM): Stage.DIRECT,  # The agent has not computed meanwhile.
    (Stage.RELEASING, Trigger.END): Stage.DUE,
    (Stage.STANDBY, Trigger.CLAIM): Stage.CLAIMED,
    (Stage.STANDBY, Trigger.END): Stage.AGENT,  # So a child that cannot start is tried once for each shared image.
    (Stage.VACANT, Trigger.TAKE): Stage.DIRECT,
    (Stage.VACANT, Trigger.EVICT): Stage.AGENT,
    (Stage.CLAIMED, Trigger.NEED_CHILD): Stage.HANDOVER,
    (Stage.CLAIMED, Trigger.TAKE): Stage.DIRECT,
    (Stage.CLAIMED, Trigger.LEND): Stage.STANDBY,
    (Stage.CLAIMED, Trigger.END): Stage.VACANT,
    (Stage.HANDOVER, Trigger.TAKE): Stage.DIRECT,
    (Stage.HANDOVER, Trigger.LEND): Stage.STANDBY,
    (Stage.HANDOVER, Trigger.END): Stage.VACANT,
    (Stage.DIRECT, Trigger.LEND): Stage.STANDBY,
    (Stage.DIRECT, Trigger.RELEASE): Stage.RELEASING,
    (Stage.DIRECT, Trigger.END): Stage.VACANT,
}
DIRECT_STAGES = (Stage.VACANT, Stage.CLAIMED, Stage.HANDOVER, Stage.DIRECT)
STAGES_WITHOUT_CHILD = (Stage.AGENT, Stage.DUE, Stage.VACANT)


class IllegalTransition(Exception):
    """It is a bug in the core, which recovery.py handles like any other."""


class Worker:
    def __init__(self, gpu: str, is_guest: bool = False) -> None:
        self.gpu = gpu
        self.is_guest = is_guest  # The GPU is in another PC. A child on this PC holds its jobs.
        self.since = 0.0  # The time of the latest transition.
        self._stage = Stage.AGENT

    @property
    def stage(self) -> Stage:
        return self._stage

    @property
    def owns_gpu(self) -> bool:
        return self._stage in DIRECT_STAGES

    @property
    def has_child(self) -> bool:
        return self._stage not in STAGES_WITHOUT_CHILD

    def apply(self, now: float, trigger: Trigger) -> None:
        """Makes a transition. It is the only way to change the stage."""
        if (self._stage, trigger) not in TRANSITIONS:
            raise IllegalTransition(f"{self.gpu} has no transition {trigger.name} from {self._stage.name}")
        self._stage = TRANSITIONS[self._stage, trigger]
        self.since = now
