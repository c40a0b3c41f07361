# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The child processes and their jobs. The caller holds one lock around all calls, and supplies the clock."""

from __future__ import annotations

import dataclasses
import enum
import itertools
import logging
import textwrap
from collections.abc import Callable
from typing import Any

from ..cluster import memory_size
from ..prompts.graph import Prompt
from ..prompts.plan import Cut, Plan
from . import failures
from .answers import Answers
from .channel import Message
from .failures import Failure
from .forecast import Pace

log = logging.getLogger("distorch")

START_SECONDS = 300.0  # for a child to start ComfyUI, or to make progress with a job without the cluster
ACCEPT_SECONDS = 30.0  # for a child to confirm that it has received a job
IMPORT_SECONDS = 120.0  # for one pack
CANCEL_SECONDS = 10.0  # for a child to end a cancelled job
IDLE_SECONDS = 600.0  # after which a child without a job ends
MAX_BACKOFF_SECONDS = 300.0
MAX_ERROR_CHARACTERS = 300  # in a sentence; the failure has the whole error
CHILD = "the process that samples ahead"
START_SUMMARIES = {failures.START: f"{CHILD} cannot start", failures.GPU: f"{CHILD} cannot open this PC's GPU"}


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
    failure: Failure | None = None  # the cause of an error that its child has reported
    failed_node: str = ""
    original: Prompt | None = None  # the user's prompt, which a failure may quote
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
            self.is_done = True
            if "failure" in message:
                self.failure = failures.parse_failure(message["failure"], self.original)
                self.error = textwrap.shorten(self.failure.text, MAX_ERROR_CHARACTERS)
                self.failed_node = message["failed_node"]
                self.finished = frozenset(message["finished"])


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
    cancelled_job: Job | None = None
    has_seen_prompt: bool = False  # of a user, so its output may quote one


class Pool:
    def __init__(self, start_child: Callable[[], Any], on_broken_pack: Callable[[str, str], None], history: failures.Failures) -> None:
        """on_broken_pack gets a pack whose import ended a child, and the rest of a sentence about it.

        history gets the failures of the children themselves.
        """
        self._start_child, self._on_broken_pack = start_child, on_broken_pack
        self._history = history
        self._slots: list[_Slot] = []
        self._ids = itertools.count(1)
        self.has_started = False  # a child, unless the latest one ended before it was ready
        self.has_native_start_failure = False  # a child could not open the GPU, or has crashed at its start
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
        for slot in self._slots:
            if slot.job_id and slot.cancelled_job is None and slot.child.awaits_cluster:
                slot.deadline = now + START_SECONDS
        for slot in [s for s in self._slots if s.deadline is not None and now > s.deadline]:
            self._lose(now, slot, "hangs", "it does not answer")
        for slot in [s for s in self._idle() if now - s.since > IDLE_SECONDS and not min_children]:
            self._remove(slot, "")
        for slot in sorted(self._slots, key=lambda s: s.job is None)[max_children:]:
            self._remove(slot, "its child process was stopped")
        while len(self._slots) < min(min_children, max_children) and self._may_start(now):
            try:
                self._slots.append(_Slot(self._start_child(), now, now + START_SECONDS))
                self.has_started = True
            except OSError as e:
                self._count_failure(now, failures.CHILD, Failure(failures.START, START_SUMMARIES[failures.START], str(e)))
                return

    def end_backoff(self) -> None:
        self._failures = 0
        self._next_start = 0.0

    def start(self, job: Job, request: Message, inputs: dict[str, bytes]) -> bool:
        """Gives a job to an idle child, and returns False if there is none. inputs are by the digests of their content."""
        for slot in self._idle()[:1]:
            for digest in inputs.keys() - slot.inputs:
                slot.child.send({"type": "input", "digest": digest}, inputs[digest])
            self._send(job.pace.start, slot, request, frozenset(inputs))
            slot.job = job
            slot.has_seen_prompt |= not job.plan.is_empty
            return True
        return False

    def warm_up(self, now: float, make_request: Callable[[], Message]) -> None:
        """Has each new, idle child run a request that makes no forward."""
        for slot in self._idle():
            if not slot.is_warm and not self._history.is_stopped(failures.LOADERS):
                self._send(now, slot, make_request(), frozenset())
                slot.has_seen_prompt = True

    def cancel(self, now: float, job: Job) -> None:
        for slot in self._slots:
            if slot.job is job:
                slot.child.cancel(slot.job_id)
                slot.job = None
                slot.cancelled_job = job
                slot.deadline = now + CANCEL_SECONDS
                job.error = job.error or "it was cancelled"
        job.is_done = True

    def awaits_cluster(self, job: Job) -> bool:
        return any(slot.job is job and slot.child.awaits_cluster for slot in self._slots)

    def find_job(self, child: Any, job_id: int) -> Job | None:
        return next((slot.job for slot in self._slots if slot.child is child and slot.job_id == job_id), None)

    def receive(self, now: float, child: Any, message: Message) -> Job | None:
        """Handles a child's message. Returns the job that it belongs to, unless that was cancelled."""
        slot = next((slot for slot in self._slots if slot.child is child), None)
        if slot is None:
            return None
        job = slot.job
        if message["type"] == "exit":
            self._lose(now, slot, "crashes", f"exit code {message['code']}")
        elif message["type"] == "failed":
            self._fail_start(now, slot, failures.parse_failure({**message, "summary": START_SUMMARIES[message["stage"]]}))
        elif message["type"] == "importing":
            slot.importing, slot.deadline = message["pack"], now + IMPORT_SECONDS
        elif message["type"] == "ready":
            cost = f"after {now - slot.since:.1f} s, with {memory_size(message['ram_bytes'])} of RAM"
            log.info("distorch: process %d is ready to sample queued prompts on another PC %s", child.pid, cost)
            slot.is_ready, slot.deadline, slot.importing, slot.since = True, None, "", now
            self._history.forget(failures.CHILD)
            for pack, reason in message["failed"].items():
                self._history.keep(now, "", failures.describe_import(pack, reason, message["tracebacks"][pack]))
        else:
            if slot.job_id and slot.cancelled_job is None:
                slot.deadline = now + START_SECONDS
            if job is not None:
                job.record(now, message)
        if message["type"] == "end":
            if job is None and slot.cancelled_job is None:
                self._history.forget(failures.LOADERS)
            slot.job_id, slot.job, slot.deadline, slot.since = 0, None, None, now
            slot.cancelled_job = None
            self._failures = 0 if job is not None and job.has_sampled else self._failures
        return job

    def _idle(self) -> list[_Slot]:
        return [slot for slot in self._slots if slot.is_ready and not slot.job_id]

    def _may_start(self, now: float) -> bool:
        return now >= self._next_start and not self._history.is_stopped(failures.CHILD)

    def _send(self, now: float, slot: _Slot, request: Message, inputs: frozenset[str]) -> None:
        slot.job_id, slot.is_warm, slot.inputs = next(self._ids), True, inputs
        slot.deadline = now + ACCEPT_SECONDS
        slot.child.send({**request, "type": "job", "id": slot.job_id, "inputs": sorted(inputs)})

    def _lose(self, now: float, slot: _Slot, verb: str, error: str) -> None:
        """Removes a child that has crashed or hangs. Its output has a traceback only in the first case."""
        output = slot.child.output
        frames = failures.list_frames("\n".join(output)) if verb == "crashes" else ()
        failure = Failure(failures.PROCESS, f"{CHILD} {verb}", error, frames, () if slot.has_seen_prompt else tuple(output))
        if not slot.is_ready and not slot.importing:
            self.has_native_start_failure |= verb == "crashes"
            return self._fail_start(now, slot, dataclasses.replace(failure, summary=f"{CHILD} {verb} at its start"))
        job = slot.job or slot.cancelled_job
        self._remove(slot, failure.text)
        if slot.importing:
            self.has_started = False
            self._on_broken_pack(slot.importing, f"{verb} when {CHILD} imports it")
            failure = dataclasses.replace(failure, stage=failures.PACK, summary=f"{slot.importing} {verb} when {CHILD} imports it")
        if job is not None:
            self._count_failure(now, failures.identify_work(job.plan, job.machine), failure)
        else:
            self._count_failure(now, failures.LOADERS if slot.job_id else None, failure)

    def _fail_start(self, now: float, slot: _Slot, failure: Failure) -> None:
        self._remove(slot, "")
        self.has_started = False
        self.has_native_start_failure |= failure.stage == failures.GPU
        self._count_failure(now, failures.CHILD, dataclasses.replace(failure, output=tuple(slot.child.output)))

    def _remove(self, slot: _Slot, reason: str) -> None:
        self._slots.remove(slot)
        slot.child.stop()
        if slot.job is not None:
            slot.job.error, slot.job.is_done = reason, True

    def _count_failure(self, now: float, work: failures.Work | None, failure: Failure) -> None:
        """work is None if nothing has been lost that a new child would attempt again."""
        self._failures += 1
        self._next_start = now + backoff_seconds(self._failures)
        if work is None:
            self._history.keep(now, "", failure)
        else:
            self._history.count(now, work, failure)
        place = "".join(f"\n  {frame}" for frame in failure.frames)
        log.warning("distorch: ComfyUI computes its prompts itself, because %s%s", failure.text, place)
