# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The child processes and their jobs. The caller holds one lock around all calls, and supplies the clock."""

from __future__ import annotations

import dataclasses
import itertools
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from . import fingerprints
from .channel import Message
from .forecast import Pace
from .graph import Plan

if TYPE_CHECKING:
    from .process import Child

log = logging.getLogger("distorch")

START_SECONDS = 300.0  # for a child to import ComfyUI, or to build the models of a workflow
CANCEL_SECONDS = 10.0  # for a child to end a cancelled job
MAX_BACKOFF_SECONDS = 300.0
MAX_EVENTS = 10_000  # of a job, beyond which progress and log lines are dropped
EVENTS = ("executing", "progress", "text", "log", "image")


def backoff_seconds(failures: int) -> float:
    """Returns the delay after consecutive failures: none after the first, then 2 s, doubling up to 5 minutes."""
    return 0.0 if failures < 2 else min(MAX_BACKOFF_SECONDS, 2.0 ** min(failures - 1, 10))


@dataclasses.dataclass(eq=False)
class Job:
    """The part of one queued prompt that a child runs on one PC."""

    plan: Plan
    machine: str
    stamps: dict[str, str]  # of the inputs, from before the job started
    pace: Pace
    other_class: str = ""  # the numerics class of the PC, if ComfyUI's own prompts have another one
    results: dict[str, bytes] = dataclasses.field(default_factory=dict)  # by node id
    code: fingerprints.Table = dataclasses.field(default_factory=dict)  # of the child, at the latest result
    random_state: dict[str, str] | None = None  # of the child's generators, after the latest result
    events: list[Message] = dataclasses.field(default_factory=list)  # that ComfyUI has not shown yet
    preview: tuple[Message, bytes] | None = None  # the latest progress event with an image
    error: str = ""
    is_done: bool = False

    def record(self, now: float, message: Message, payload: bytes) -> None:
        kind = message["type"]
        self.pace.last_report = now
        if kind == "progress" and message["node"] in self.plan.loaders:
            self.pace.record_step(now, message["node"], message["value"], message["total"], self.plan.steps_at_once)
        if kind in EVENTS and len(self.events) < MAX_EVENTS:
            self.events.append(message)
        if "preview" in message:
            self.preview = message, payload
        elif kind == "result":
            self.results[message["node"]], self.random_state = payload, message.get("random_state")
        elif kind == "refusal":
            self.error = message["text"]
            if message.get("is_fatal"):
                self.results.clear()
        elif kind == "end":
            self.error, self.is_done = self.error or message["error"], True


@dataclasses.dataclass(eq=False)
class _Slot:
    child: Child
    deadline: float | None  # at which the child is killed
    is_ready: bool = False
    is_warm: bool = False  # it has been given the loaders of a workflow
    code: fingerprints.Table = dataclasses.field(default_factory=dict)  # replaced, never changed
    job_id: int = 0  # 0 while it is idle
    job: Job | None = None  # None while it warms up, or ends a cancelled job


class Pool:
    def __init__(self, start_child: Callable[[], Any]) -> None:
        self._start_child = start_child
        self._slots: list[_Slot] = []
        self._ids = itertools.count(1)
        self._failures, self._next_start = 0, 0.0

    def __len__(self) -> int:
        return len(self._slots)

    @property
    def idle_count(self) -> int:
        return len(self._idle())

    @property
    def is_ready(self) -> bool:
        return any(slot.is_ready for slot in self._slots)

    @property
    def is_busy(self) -> bool:
        return self.idle_count < len(self)

    @property
    def code(self) -> fingerprints.Table | None:
        """The fingerprints of a child that is ready."""
        return next((slot.code for slot in self._slots if slot.is_ready), None)

    def resize(self, now: float, min_children: int, max_children: int) -> None:
        """Starts and stops children, and kills those that have missed a deadline."""
        for slot in [s for s in self._slots if s.deadline is not None and now > s.deadline]:
            self._lose(now, slot, "it does not answer")
        for slot in sorted(self._slots, key=lambda s: s.job is None)[max_children:]:
            self._remove(slot, "its PC is no longer used")
        while len(self._slots) < min(min_children, max_children) and now >= self._next_start:
            try:
                self._slots.append(_Slot(self._start_child(), now + START_SECONDS))
            except OSError as e:
                self._back_off(now, str(e))
                return

    def start(self, job: Job, request: Message, inputs: dict[str, bytes]) -> bool:
        """Gives a job to an idle child. Returns False if there is none."""
        for slot in self._idle()[:1]:
            for node, payload in inputs.items():
                slot.child.send({"type": "input", "node": node}, payload)
            self._send(slot, request)
            slot.job = job
            return True
        return False

    def warm_up(self, now: float, make_request: Callable[[], Message]) -> None:
        """Has each new, idle child run a request without results."""
        for slot in self._idle():
            if not slot.is_warm:
                self._send(slot, make_request())
                slot.deadline = now + START_SECONDS

    def cancel(self, now: float, job: Job) -> None:
        for slot in self._slots:
            if slot.job is job:
                slot.child.send({"type": "cancel", "id": slot.job_id})
                slot.job, slot.deadline = None, now + CANCEL_SECONDS
        job.is_done = True

    def receive(self, now: float, child: Any, message: Message, payload: bytes) -> Job | None:
        """Handles a child's message. Returns the job that it belongs to, unless that was cancelled."""
        slot = next((slot for slot in self._slots if slot.child is child), None)
        if slot is None:
            return None
        job = slot.job
        if message["type"] == "exit":
            self._lose(now, slot, message["text"])
        elif message["type"] == "ready":
            slot.is_ready, slot.deadline = True, None
            log.info("distorch: process %d is ready to sample queued prompts on another PC", child.pid)
        elif message["type"] == "code":
            slot.code = {**slot.code, **fingerprints.from_json(message["changes"])}
        elif job is not None:
            job.code = slot.code if message["type"] == "result" else job.code
            job.record(now, message, payload)
        if message["type"] == "end":
            slot.job_id, slot.job, slot.deadline = 0, None, None
            self._failures = 0 if job is not None and job.results else self._failures
        return job

    def _idle(self) -> list[_Slot]:
        return [slot for slot in self._slots if slot.is_ready and not slot.job_id]

    def _send(self, slot: _Slot, request: Message) -> None:
        slot.job_id, slot.is_warm = next(self._ids), True
        slot.child.send({**request, "type": "job", "id": slot.job_id})

    def _lose(self, now: float, slot: _Slot, reason: str) -> None:
        self._remove(slot, "its process ended")
        self._back_off(now, reason)

    def _remove(self, slot: _Slot, reason: str) -> None:
        self._slots.remove(slot)
        slot.child.stop()
        if slot.job is not None:
            slot.job.error, slot.job.is_done = reason, True

    def _back_off(self, now: float, reason: str) -> None:
        self._failures += 1
        self._next_start = now + backoff_seconds(self._failures)
        log.warning("distorch: the process that samples ahead failed (%s); ComfyUI computes its prompts", reason)
