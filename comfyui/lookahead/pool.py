# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The child processes and their jobs. The caller holds one lock around all calls, and supplies the clock."""

from __future__ import annotations

import dataclasses
import enum
import itertools
import logging
from collections.abc import Callable
from typing import Any

from ..cluster import memory_size
from ..prompts.plan import Cut, Plan
from .answers import Answers
from .channel import Message
from .forecast import Pace

log = logging.getLogger("distorch")

START_SECONDS = 300.0  # for a child to import ComfyUI, or to build the models of a workflow
IMPORT_SECONDS = 120.0  # for one pack
CANCEL_SECONDS = 10.0  # for a child to end a cancelled job
IDLE_SECONDS = 600.0  # after which a child without a job ends
MAX_BACKOFF_SECONDS = 300.0


def backoff_seconds(failures: int) -> float:
    """Returns the delay after consecutive failures: none after the first, then 2 s, doubling up to 5 minutes."""
    return 0.0 if failures < 2 else min(MAX_BACKOFF_SECONDS, 2.0 ** min(failures - 1, 10))


class Purpose(enum.Enum):
    QUEUED = enum.auto()
    WARM_UP = enum.auto()  # its PC may first have to copy and load the files, so it continues without its prompt
    GUESS = enum.auto()  # of the prompt that Run would queue next
    TRIAL = enum.auto()  # it is forecast to be late, and measures its PC again


@dataclasses.dataclass(eq=False)
class Job:
    """The part of one prompt that a child runs on one PC."""

    plan: Plan
    cut: Cut
    machine: str
    pace: Pace
    purpose: Purpose = Purpose.QUEUED
    revisions: dict[str, str] = dataclasses.field(default_factory=dict)  # of the cluster's files, from before it started
    excludes: tuple[str, ...] = ()  # the PCs that its replaced loaders may not use
    has_other_class: bool = False  # the PC rounds differently from the first replica
    answers: Answers = dataclasses.field(default_factory=Answers)
    finished: frozenset[str] = frozenset()  # the nodes that had run when it failed
    error: str = ""
    failed_node: str = ""
    has_cluster_error: bool = False  # in its latest forward
    has_outage: bool = False  # that error says nothing about the model
    is_done: bool = False

    @property
    def is_loading(self) -> bool:
        return self.purpose is Purpose.WARM_UP and not self.is_done and not self.pace.done

    @property
    def has_sampled(self) -> bool:
        """Whether it has ended with all answers of at least one sampler."""
        return self.is_done and (not self.error or not self.finished.isdisjoint(self.plan.loaders))

    def list_nodes(self) -> list[str]:
        """Returns the nodes that the child has run, or is expected to."""
        return [node for node in self.cut.prompt if node not in self.cut.sent and (not self.error or node in self.finished)]

    def record(self, now: float, message: Message) -> None:
        self.pace.last_report = now
        if message["type"] == "progress" and message["node"] in self.plan.loaders:
            self.pace.record_step(now, message["node"], message["value"], message["total"], self.plan.steps_at_once)
        elif message["type"] == "end":
            self.error, self.finished, self.is_done = message["error"], frozenset(message.get("finished", ())), True
            self.failed_node = message.get("failed_node", "")


@dataclasses.dataclass(eq=False)
class _Slot:
    child: Any
    since: float  # when it started, or last had a job
    deadline: float | None  # at which the child is killed
    importing: str = ""  # a pack
    is_ready: bool = False
    is_warm: bool = False  # it has been given the loaders of a workflow
    inputs: frozenset[str] = frozenset()  # the digests of the data that it has kept from its latest job
    job_id: int = 0  # 0 while it is idle
    job: Job | None = None  # None while it warms up, or ends a cancelled job


class Pool:
    def __init__(self, start_child: Callable[[], Any], on_broken_pack: Callable[[str, str], None]) -> None:
        """on_broken_pack gets a pack whose import ended a child, and the rest of a sentence about it."""
        self._start_child, self._on_broken_pack = start_child, on_broken_pack
        self._slots: list[_Slot] = []
        self._ids = itertools.count(1)
        self.has_started = False  # a child, unless a pack has ended the latest one
        self._failures, self._next_start = 0, 0.0

    def __len__(self) -> int:
        return len(self._slots)

    @property
    def idle_count(self) -> int:
        return len(self._idle())

    @property
    def ready_count(self) -> int:
        return sum(slot.is_ready for slot in self._slots)

    @property
    def is_busy(self) -> bool:
        return self.idle_count < len(self)

    def resize(self, now: float, min_children: int, max_children: int) -> None:
        """Starts and stops children, and kills those that have missed a deadline."""
        for slot in [s for s in self._slots if s.deadline is not None and now > s.deadline]:
            self._lose(now, slot, "it does not answer", "hangs")
        for slot in [s for s in self._idle() if now - s.since > IDLE_SECONDS and not min_children]:
            self._remove(slot, "")
        for slot in sorted(self._slots, key=lambda s: s.job is None)[max_children:]:
            self._remove(slot, "its child process was stopped")
        while len(self._slots) < min(min_children, max_children) and now >= self._next_start:
            try:
                self._slots.append(_Slot(self._start_child(), now, now + START_SECONDS))
                self.has_started = True
            except OSError as e:
                self._back_off(now, str(e))
                return

    def start(self, job: Job, request: Message, inputs: dict[str, bytes]) -> bool:
        """Gives a job to an idle child, and returns False if there is none. inputs are by the digests of their content."""
        for slot in self._idle()[:1]:
            for digest in inputs.keys() - slot.inputs:
                slot.child.send({"type": "input", "digest": digest}, inputs[digest])
            self._send(slot, request, frozenset(inputs))
            slot.job = job
            return True
        return False

    def warm_up(self, now: float, make_request: Callable[[], Message]) -> None:
        """Has each new, idle child run a request that makes no forward."""
        for slot in self._idle():
            if not slot.is_warm:
                self._send(slot, make_request(), frozenset())
                slot.deadline = now + START_SECONDS

    def cancel(self, now: float, job: Job) -> None:
        for slot in self._slots:
            if slot.job is job:
                slot.child.cancel(slot.job_id)
                slot.job, slot.deadline = None, now + CANCEL_SECONDS
                job.error = job.error or "it was cancelled"
        job.is_done = True

    def find_job(self, child: Any, job_id: int) -> Job | None:
        return next((slot.job for slot in self._slots if slot.child is child and slot.job_id == job_id), None)

    def receive(self, now: float, child: Any, message: Message) -> Job | None:
        """Handles a child's message. Returns the job that it belongs to, unless that was cancelled."""
        slot = next((slot for slot in self._slots if slot.child is child), None)
        if slot is None:
            return None
        job = slot.job
        if message["type"] == "exit":
            self._lose(now, slot, message["text"], "crashes")
        elif message["type"] == "importing":
            slot.importing, slot.deadline = message["pack"], now + IMPORT_SECONDS
        elif message["type"] == "ready":
            cost = f"after {now - slot.since:.1f} s, with {memory_size(message['ram_bytes'])} of RAM"
            log.info("distorch: process %d is ready to sample queued prompts on another PC %s", child.pid, cost)
            slot.is_ready, slot.deadline, slot.importing, slot.since = True, None, "", now
        elif job is not None:
            job.record(now, message)
        if message["type"] == "end":
            slot.job_id, slot.job, slot.deadline, slot.since = 0, None, None, now
            self._failures = 0 if job is not None and job.has_sampled else self._failures
        return job

    def _idle(self) -> list[_Slot]:
        return [slot for slot in self._slots if slot.is_ready and not slot.job_id]

    def _send(self, slot: _Slot, request: Message, inputs: frozenset[str]) -> None:
        slot.job_id, slot.is_warm, slot.inputs = next(self._ids), True, inputs
        slot.child.send({**request, "type": "job", "id": slot.job_id, "inputs": sorted(inputs)})

    def _lose(self, now: float, slot: _Slot, reason: str, verb: str) -> None:
        self._remove(slot, "its process ended")
        if slot.importing:
            self.has_started = False
            self._on_broken_pack(slot.importing, f"{verb} when the process that samples ahead imports it")
        self._back_off(now, f"{reason}, while it imported {slot.importing}" if slot.importing else reason)

    def _remove(self, slot: _Slot, reason: str) -> None:
        self._slots.remove(slot)
        slot.child.stop()
        if slot.job is not None:
            slot.job.error, slot.job.is_done = reason, True

    def _back_off(self, now: float, reason: str) -> None:
        self._failures += 1
        self._next_start = now + backoff_seconds(self._failures)
        log.warning("distorch: the process that samples ahead failed (%s); ComfyUI computes its prompts", reason)
