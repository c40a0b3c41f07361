# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The child processes: which one has which job, and their deadlines."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Collection
from typing import NamedTuple

from ..actions import CancelJob, CloseGuest, Outbox, SendJob, StartChild, StopChild, Topic, UnloadChild, UnloadGuest
from ..events import ChildStatus
from ..gpus import GPU
from ..retries import backoffs, failures
from ..retries.backoffs import Backoffs, Scope
from ..retries.failures import Failure
from ..timing.pace import Loaded
from .job import Job, Phase, Purpose

START_SECONDS = 300.0  # For a child to start ComfyUI, or to make progress with a job without the cluster.
ACCEPT_SECONDS = 30.0  # For a child to confirm that it has received a job.
IMPORT_SECONDS = 120.0  # For one pack.
CANCEL_SECONDS = 10.0  # For a child to end a cancelled job.
# A direct child reports nothing during a step of a video, and cannot cancel a job while it loads a model.
DIRECT_PROGRESS_SECONDS = 1800.0
DIRECT_CANCEL_SECONDS = 120.0
IDLE_SECONDS = 3600.0  # The children stay this long after the last prompt or use of the page.
# A child that has used this share of a CPU since its last message is slowed by other programs, and gets more time.
# A waiting child uses less, and one in an endless loop more.
MIN_STARVED_SHARE = 0.02
MAX_STARVED_SHARE = 0.5
MAX_EXTENSIONS = 3
MIN_CPU_SECONDS = 0.1  # A child counts as inactive until it has used this much further CPU time.
MAX_READING_SECONDS = 5.0  # A longer time between two readings of the CPU time may be a sleep of this PC.
CHILD = "the child process"
START_SUMMARIES = {failures.START: f"{CHILD} cannot start", failures.GPU: f"{CHILD} cannot open this PC's GPU"}


class Deadline(NamedTuple):
    start: float
    seconds: float
    cpu_seconds: float  # The child's, at that start.
    extensions: int = 0


@dataclasses.dataclass(eq=False)
class Child:
    id: int
    idle_since: float  # Or its start, until it is ready.
    deadline: Deadline | None = None  # For its next message.
    gpu: str = ""  # It keeps that GPU's models in its cache, so it stays with it.
    is_direct: bool = False  # It has opened that GPU instead of ComfyUI's, and so can serve no other.
    is_on_standby: bool = False  # This direct child gets no job, because the agent has its GPU. See standby.py.
    handover_end: float = math.inf  # It is set while such a child waits for the agent's models to leave.
    loaded: Loaded = Loaded()
    loaded_epoch: int = 0
    is_ready: bool = False
    importing: str = ""  # The name of a pack.
    job: Job | None = None  # It keeps a cancelled job until it has reported that job's end.
    has_had_job: bool = False
    has_seen_prompt: bool = False  # If it has, its output may quote a user's prompt.
    status: ChildStatus = ChildStatus()
    inactive_seconds: float = 0.0  # It has had work for so long without CPU time, or without a heartbeat.
    _active_cpu_seconds: float = 0.0  # This was its CPU time before that.
    _status_time: float = 0.0

    @property
    def is_idle(self) -> bool:
        return self.is_ready and self.job is None

    @property
    def awaits_gpu(self) -> bool:
        return self.handover_end != math.inf

    @property
    def is_working(self) -> bool:
        return self.job is not None and self.job.is_sent

    @property
    def cpu_seconds(self) -> float:
        return self.status.cpu_seconds or 0.0

    def note_status(self, now: float, status: ChildStatus) -> None:
        """The CPU time of a guest is not known, so its heartbeats count instead."""
        previous = self.status
        self.status = status
        if self.job is None or self.job.phase is Phase.PREPARING:
            is_inactive = False
        elif self.job.is_guest:
            is_inactive = status.guest_messages is not None and status.guest_messages == previous.guest_messages
        else:
            is_excused = status.awaits_cluster or status.awaits_noise or status.cpu_seconds is None
            is_inactive = not is_excused and abs(self.cpu_seconds - self._active_cpu_seconds) < MIN_CPU_SECONDS
        if is_inactive:
            self.inactive_seconds += min(now - self._status_time, MAX_READING_SECONDS)
        else:
            self.inactive_seconds = 0.0
            self._active_cpu_seconds = self.cpu_seconds
        self._status_time = now
        if self.is_working and status.awaits_cluster:
            self.expect_message(now, START_SECONDS)

    def expect_message(self, now: float, seconds: float) -> None:
        self.deadline = Deadline(now, seconds, self.cpu_seconds)

    def check_deadline(self, now: float) -> bool:
        """Returns False if it hangs."""
        deadline = self.deadline
        if deadline is None or now <= deadline.start + deadline.seconds:
            return True
        cpu_share = (self.cpu_seconds - deadline.cpu_seconds) / (now - deadline.start)
        self.deadline = Deadline(now, deadline.seconds, self.cpu_seconds, deadline.extensions + 1)
        return MIN_STARVED_SHARE <= cpu_share <= MAX_STARVED_SHARE and deadline.extensions < MAX_EXTENSIONS


class Loss(NamedTuple):
    """The consequences of a child's end."""

    job: Job | None = None  # It has failed with that child.
    broken_pack: str = ""  # Its import has ended the child.
    pack_reason: str = ""  # The rest of a sentence about that pack.
    direct_gpu: str = ""  # It is set with failure, if a direct child has failed without a running job.
    failure: Failure | None = None


class Pool:
    def __init__(self, outbox: Outbox, table: Backoffs, history: failures.FailureLog) -> None:
        """table and history get the failures of the children themselves."""
        self.children: dict[int, Child] = {}
        self.direct_gpus: set[str] = set()  # Their owner is a direct child, even before it starts. See ownership.py.
        self.guest_gpus: set[str] = set()  # These direct GPUs are in other PCs. Each also needs a relaying child here.
        self.open_guests: set[str] = set()  # The GPUs whose guest child has had a job, and has not ended since.
        self.standby_guests: set[str] = set()  # The GPUs whose guest child has started early, and has had no job.
        self.has_started = False  # It is False again if the latest child ended before it was ready.
        self._outbox = outbox
        self._backoffs = table
        self._history = history
        self._ids = itertools.count(1)
        # A child for these could not open its GPU, or has crashed at its start. "" stands for all relaying children.
        self._native_start_failures: set[str] = set()

    def __len__(self) -> int:
        return len(self.children)

    def list_idle(self) -> list[Child]:
        return [child for child in self.children.values() if child.is_idle]

    @property
    def local_direct_gpus(self) -> set[str]:
        return self.direct_gpus - self.guest_gpus

    def list_relaying(self) -> list[Child]:
        """Returns the children on ComfyUI's GPU, which send their forwards to an agent or prepare a guest's data."""
        return [child for child in self.children.values() if not child.is_direct]

    def list_direct(self) -> list[Child]:
        return [child for child in self.children.values() if child.is_direct]

    def list_standby(self) -> list[Child]:
        return [child for child in self.children.values() if child.is_on_standby]

    def count_loaded_direct(self) -> int:
        """Returns how many direct children hold models, or are about to."""
        return sum(child.job is not None or bool(child.loaded.files) for child in self.list_direct())

    @property
    def ready_count(self) -> int:
        return sum(child.is_ready for child in self.children.values())

    @property
    def is_busy(self) -> bool:
        return not all(child.is_idle and not child.awaits_gpu for child in self.children.values())

    @property
    def is_growing(self) -> bool:
        """Whether a relaying child is starting."""
        return not all(child.is_ready for child in self.list_relaying())

    def find_own(self, gpu: str) -> Child | None:
        return next((child for child in self.children.values() if child.gpu == gpu and not child.is_on_standby), None)

    def find_loaded(self, gpu: str, epoch: int) -> Loaded:
        """Returns the models with which a GPU can start a job at once."""
        child = self.find_own(gpu)
        return child.loaded if child is not None and child.loaded_epoch == epoch else Loaded()

    def unload(self) -> None:
        """Has the direct children free their GPUs, as the agents do when the user unloads the models."""
        for child in self.children.values():
            child.loaded = Loaded()
            if child.is_direct and child.has_had_job:
                self._outbox.add(UnloadChild(child.id))
            elif child.gpu in self.guest_gpus:
                self._outbox.add(UnloadGuest(child.gpu))

    def choose_child(self, gpu: str, gpus_in_use: Collection[str] = ()) -> Child | None:
        """Returns the idle child for a GPU's next job. It takes another GPU's child only if no new one is coming."""
        if (own := self.find_own(gpu)) is not None:
            return own if own.is_idle else None
        if gpu in self.local_direct_gpus:
            return None
        idle = [child for child in self.list_relaying() if child.is_idle]
        idle.sort(key=lambda child: (bool(child.gpu), child.idle_since))
        if self.is_growing:
            return next((child for child in idle if not child.gpu), None)
        return next((child for child in idle if child.gpu not in gpus_in_use), None)

    def find_holder(self, job_id: int) -> Child | None:
        return next((child for child in self.children.values() if child.job and child.job.id == job_id), None)

    def awaits_cluster(self, job: Job) -> bool:
        child = self.find_holder(job.id)
        return child is not None and child.status.awaits_cluster

    # The following methods start and end children.

    def kill_hanging(self, now: float, child: Child) -> Loss:
        return self._lose(now, child, "hangs", "it does not answer", ())

    def shrink(self, max_children: int) -> list[Loss]:
        """Ends the children beyond a number."""
        idle_last = sorted(self.children.values(), key=lambda child: child.job is None)
        return [Loss(self._remove(child, "its child process was stopped")) for child in idle_last[max_children:]]

    def may_start(self) -> bool:
        return not self._backoffs.is_suspended(backoffs.RESTART) and not self._backoffs.is_suspended(backoffs.CHILD)

    def start(self, now: float, reason: str, direct_gpu: GPU | None = None) -> Child:
        child = Child(next(self._ids), now, gpu=direct_gpu.name if direct_gpu else "", is_direct=bool(direct_gpu))
        child.expect_message(now, START_SECONDS)
        self.children[child.id] = child
        self.has_started = True
        uuid = direct_gpu.uuid if direct_gpu else ""
        self._outbox.add(StartChild(child.id, child.gpu not in self._native_start_failures, reason, uuid))
        return child

    def put_on_standby(self, now: float, child: Child) -> None:
        child.is_on_standby = True
        child.handover_end = math.inf
        child.idle_since = now

    def end_standby(self, child: Child) -> None:
        child.is_on_standby = False
        child.handover_end = math.inf

    def close_guest(self, gpu: str) -> None:
        self.open_guests.discard(gpu)
        if gpu in self.guest_gpus:
            self.standby_guests.discard(gpu)
            self._outbox.add(CloseGuest(gpu))

    def stop(self, child: Child, reason: str) -> None:
        self._remove(child, reason)

    def note_import(self, now: float, child: Child, pack: str) -> None:
        child.importing = pack
        child.expect_message(now, IMPORT_SECONDS)

    def note_ready(self, now: float, child: Child) -> None:
        child.is_ready = True
        child.importing = ""
        child.deadline = None
        child.idle_since = now
        self._backoffs.forget(backoffs.CHILD)

    def note_exit(self, now: float, child: Child, code: int, output: tuple[str, ...]) -> Loss:
        child.status = ChildStatus(output=output)
        frames = failures.list_frames("\n".join(output))
        return self._lose(now, child, "crashes", f"exit code {code}", frames)

    def fail_start(self, now: float, child: Child, failure: Failure) -> Loss:
        """A direct child's failure does not count against the others, which leave its GPU to the agent."""
        self._remove(child, failure.summary)
        if child.is_on_standby:  # The agent's models may have filled its GPU.
            return Loss()
        self.has_started = False
        if failure.stage == failures.GPU:
            self._native_start_failures.add(child.gpu)
        if child.is_direct:
            return Loss(direct_gpu=child.gpu, failure=failure)
        self._count_failure(now, backoffs.CHILD, failure)
        return Loss()

    # The following methods follow the jobs of children.

    def reserve(self, child: Child, job: Job) -> None:
        child.job = job
        if job.gpu and job.gpu != child.gpu:
            self.close_guest(child.gpu)
        if job.gpu and (job.gpu != child.gpu or job.purpose is Purpose.READINESS):
            child.gpu = job.gpu
            child.loaded = Loaded()

    def send(self, now: float, child: Child, job: Job, gpu_bytes: int) -> None:
        child.expect_message(now, ACCEPT_SECONDS)
        child.has_had_job = True
        if job.is_guest:
            self.open_guests.add(job.gpu)
            self.standby_guests.discard(job.gpu)
        child.has_seen_prompt |= job.purpose is not Purpose.READINESS
        self._outbox.add(SendJob(job, child.id, gpu_bytes, self.count_loaded_direct()))

    def note_progress(self, now: float, child: Child) -> None:
        if child.job is not None and child.is_working:
            child.inactive_seconds = 0.0
            child.expect_message(now, DIRECT_PROGRESS_SECONDS if child.job.is_direct else START_SECONDS)

    def cancel(self, now: float, job: Job, reason: str) -> None:
        """Ends an unfinished job. Its child stays busy until it has confirmed that."""
        if job.is_done:
            return
        child = self.find_holder(job.id)
        if child is not None and job.phase is Phase.PREPARING:
            child.job = None
        elif child is not None:
            child.expect_message(now, DIRECT_CANCEL_SECONDS if job.is_direct else CANCEL_SECONDS)
            self._outbox.add(CancelJob(job, child.id, reason))
        job.phase = Phase.CANCELLED
        job.error = job.error or "it was cancelled"

    def release(self, now: float, child: Child) -> None:
        """Makes a child idle after the end of its job."""
        if child.job is not None and child.job.purpose is Purpose.LOADERS:
            self._backoffs.forget(backoffs.LOADERS)
        elif child.job is not None and (child.job.has_sampled or child.job.is_delivering):
            self._backoffs.forget(backoffs.RESTART)
        child.job = None
        child.deadline = None
        child.idle_since = now

    def _lose(self, now: float, child: Child, verb: str, error: str, frames: tuple[str, ...]) -> Loss:
        """Removes a child that crashes or hangs."""
        output = () if child.has_seen_prompt else child.status.output
        failure = Failure(failures.PROCESS, f"{CHILD} {verb}", error, frames, output)
        if not child.is_ready and not child.importing:
            if verb == "crashes" and not child.is_on_standby:
                self._native_start_failures.add(child.gpu)
            return self.fail_start(now, child, dataclasses.replace(failure, summary=f"{CHILD} {verb} at its start"))
        failed_job = self._remove(child, failure.text)
        if child.importing:
            self.has_started = False
            pack_reason = f"{verb} when {CHILD} imports it"
            summary = f"{child.importing} {pack_reason}"
            self._count_failure(now, None, dataclasses.replace(failure, stage=failures.PACK, summary=summary))
            return Loss(None, child.importing, pack_reason)
        if failed_job is not None and failed_job.is_direct:  # It counts against that GPU's direct jobs.
            failed_job.failure = failure
        elif child.job is not None and child.job.is_direct:  # Its prompt has given up that job already.
            return Loss(direct_gpu=child.gpu, failure=failure)
        else:
            self._count_failure(now, None if child.is_direct else _identify_work(child.job), failure)
        return Loss(failed_job)

    def _remove(self, child: Child, reason: str) -> Job | None:
        """Returns the job that fails with that child."""
        del self.children[child.id]
        self._outbox.add(StopChild(child.id, reason, child.is_direct))
        self.close_guest(child.gpu)
        if child.job is None or child.job.is_done:
            return None
        child.job.phase = Phase.FAILED
        child.job.error = reason
        return child.job

    def _count_failure(self, now: float, work: Scope | None, failure: Failure) -> None:
        """work is None if nothing has been lost that a new child would attempt again."""
        self._history.keep(now, work.gpu if work else "", failure)
        self._backoffs.count(backoffs.RESTART, failure)
        if work is not None:
            self._backoffs.count(work, failure)
        place = "".join(f"\n  {frame}" for frame in failure.frames)
        self._outbox.warn(f"ComfyUI computes its prompts itself, because {failure.text}{place}", Topic.CHILD)


def _identify_work(job: Job | None) -> Scope | None:
    if job is None:
        return None
    return backoffs.LOADERS if job.purpose is Purpose.LOADERS else backoffs.identify_work(job.plan, job.gpu)
