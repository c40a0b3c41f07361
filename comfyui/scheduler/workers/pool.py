# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The child processes: which one has which job, and which one holds the GPU of which worker."""

from __future__ import annotations

import dataclasses
import enum
import itertools
from typing import NamedTuple

from ..actions import CancelJob, CloseGuest, Outbox, SendJob, StartChild, StopChild, Topic, UnloadChild, UnloadGuest
from ..events import ChildStatus
from ..gpus import GPU
from ..reasons import Reason
from ..retries import backoffs, failures
from ..retries.backoffs import Attempt, Backoffs, Scope
from ..retries.failures import Failure
from ..timing.pace import Loaded
from .job import Job, Phase
from .worker import Stage, Trigger, Worker

IDLE_SECONDS = 3600.0  # The children stay this long after the last prompt or use of the page.
KILLED_EXIT_CODE = -9  # Python reports SIGKILL so.
START_SUMMARIES = {failures.START: Reason.CHILD_CANNOT_START(), failures.GPU: Reason.CHILD_LACKS_GPU()}


class Awaited(enum.Enum):
    """The next message of a child. stalls.py has the limit for each."""

    READINESS = enum.auto()
    IMPORT = enum.auto()  # The end of one pack's import.
    ACCEPTANCE = enum.auto()  # The confirmation that it has received a job.
    PROGRESS = enum.auto()
    CANCELLATION = enum.auto()  # The end of a cancelled job.


@dataclasses.dataclass
class Silence:
    """The wait for a child's next message. stalls.py measures and judges it."""

    awaited: Awaited
    read_at: float  # The time up to which the following fields are measured.
    seconds: float = 0.0  # Since its start or its latest extension, without the sleep of this PC.
    cpu_seconds: float = 0.0  # The child has used these during those seconds.
    extensions: int = 0
    inactive_seconds: float = 0.0  # The child has had work for so long without CPU time, or without a heartbeat.
    inactive_cpu_seconds: float = 0.0  # It has used these during those seconds.


@dataclasses.dataclass
class GuestStart:
    """A guest that is not ready yet. It may start without a job, and continues when its job is cancelled."""

    silence: Silence
    heartbeats: int = 0


@dataclasses.dataclass(eq=False)
class Child:
    """Holds the jobs of one GPU. Its process computes them, or for a guest prepares their data on the CPU."""

    id: int
    gpu: str
    is_for_guest: bool
    idle_since: float  # Or its start, until it is ready.
    silence: Silence | None = None  # It is None while the child is idle.
    loaded: Loaded = Loaded()
    loaded_epoch: int = 0
    has_process: bool = True  # A guest's child has none until a job has a node that runs on this PC.
    is_ready: bool = False
    importing: str = ""  # The name of a pack.
    job: Job | None = None  # It keeps a cancelled job until it has reported that job's end.
    has_had_job: bool = False
    has_seen_prompt: bool = False  # If it has, its output may quote a user's prompt.
    status: ChildStatus = ChildStatus()

    @property
    def is_idle(self) -> bool:
        return self.is_ready and self.job is None

    @property
    def is_working(self) -> bool:
        return self.job is not None and self.job.is_sent

    @property
    def lacks_process(self) -> bool:
        return not self.has_process and self.job is not None and self.job.is_prepared and self.job.needs_process


class Loss(NamedTuple):
    """The consequences of a child's end."""

    job: Job | None = None  # It has failed with that child.
    has_broken_pack: bool = False  # The import of a pack has ended the child.
    direct_gpu: str = ""  # It is set with failure, if a child has failed without a running job.
    failure: Failure | None = None


class Pool:
    def __init__(self, outbox: Outbox, table: Backoffs, history: failures.FailureLog) -> None:
        """table and history get the failures of the children themselves."""
        self.children: dict[int, Child] = {}
        self.workers: dict[str, Worker] = {}  # By GPU. ownership.py adds them, and decides who owns each GPU.
        self.guest_starts: dict[str, GuestStart] = {}  # By GPU. stalls.py updates them.
        self.has_started = False  # It is False again if the latest child ended before it was ready.
        self._outbox = outbox
        self._backoffs = table
        self._history = history
        self._ids = itertools.count(1)

    def __len__(self) -> int:
        return len(self.children)

    def list_idle(self) -> list[Child]:
        return [child for child in self.children.values() if child.is_idle]

    def find_worker(self, gpu: str) -> Worker:
        return self.workers.get(gpu) or Worker(gpu)

    @property
    def direct_gpus(self) -> frozenset[str]:
        """The GPUs whose owner is a worker, even before it starts."""
        return frozenset([gpu for gpu, worker in self.workers.items() if worker.owns_gpu])

    @property
    def guest_gpus(self) -> frozenset[str]:
        return frozenset([gpu for gpu, worker in self.workers.items() if worker.is_guest and worker.owns_gpu])

    @property
    def local_direct_gpus(self) -> frozenset[str]:
        return frozenset([gpu for gpu, worker in self.workers.items() if not worker.is_guest and worker.owns_gpu])

    def list_for_guests(self) -> list[Child]:
        return [child for child in self.children.values() if child.is_for_guest]

    def has_process_for(self, gpu: str) -> bool:
        """Returns whether a job for a guest's GPU would find a process on ComfyUI's PC."""
        own = self.find_own(gpu)
        return own is not None and own.has_process

    def list_direct(self) -> list[Child]:
        return [child for child in self.children.values() if not child.is_for_guest]

    def count_loaded_direct(self) -> int:
        """Returns how many children hold models, or are about to."""
        return sum(child.job is not None or bool(child.loaded.files) for child in self.list_direct())

    @property
    def ready_count(self) -> int:
        return sum(child.is_ready for child in self.children.values())

    @property
    def has_ready_process(self) -> bool:
        return any(child.is_ready and child.has_process for child in self.children.values())

    @property
    def is_busy(self) -> bool:
        return not all(child.is_idle for child in self.children.values())

    def find_own(self, gpu: str) -> Child | None:
        return next((child for child in self.children.values() if child.gpu == gpu), None)

    def find_direct(self, gpu: str) -> Child | None:
        """Returns the child of a GPU in ComfyUI's PC."""
        return next((child for child in self.list_direct() if child.gpu == gpu), None)

    def find_loaded(self, gpu: str, epoch: int) -> Loaded:
        """Returns the models with which a GPU can start a job at once."""
        child = self.find_own(gpu)
        return child.loaded if child is not None and child.loaded_epoch == epoch else Loaded()

    def unload(self) -> None:
        """Has the children free their GPUs, as the agents do when the user unloads the models."""
        for child in self.children.values():
            child.loaded = Loaded()
            if not child.is_for_guest and child.has_had_job:
                self._outbox.add(UnloadChild(child.id))
            elif child.gpu in self.guest_gpus:
                self._outbox.add(UnloadGuest(child.gpu))

    def choose_child(self, gpu: str) -> Child | None:
        """Returns a GPU's child if it can begin a job now."""
        own = self.find_own(gpu)
        return own if own is not None and own.is_idle and self.find_worker(gpu).owns_gpu else None

    def find_holder(self, job_id: int) -> Child | None:
        return next((child for child in self.children.values() if child.job and child.job.id == job_id), None)

    # The following methods start and end children.

    def kill_hanging(self, now: float, child: Child) -> Loss:
        return self._lose(now, child, Reason.CHILD_SILENT(), (), has_crashed=False)

    def kill_starting_guest(self, worker: Worker) -> Loss:
        self._outbox.add(CloseGuest(worker.gpu))
        self.note_closed_guest(worker)
        failure = Failure(failures.PROCESS, Reason.CHILD_HANGS_AT_START(), Reason.CHILD_SILENT())
        return Loss(direct_gpu=worker.gpu, failure=failure) if worker.owns_gpu else Loss()

    def stop_all(self, now: float) -> list[Loss]:
        return [Loss(self._remove(now, child, Reason.CHILD_STOPPED())) for child in list(self.children.values())]

    def may_start(self) -> bool:
        return not self._backoffs.is_suspended(backoffs.RESTART) and not self._backoffs.is_suspended(backoffs.CHILD)

    def start(self, now: float, gpu: GPU, reason: str) -> None:
        """Starts a child."""
        self.workers[gpu.name].apply(Trigger.TAKE)
        self.start_process(now, self._add(now, gpu.name, is_for_guest=False), reason, gpu)

    def add_for_guest(self, now: float, gpu: str) -> None:
        """Adds a child without a process, which can pass jobs to a GPU's guest at once."""
        self._add(now, gpu, is_for_guest=True)

    def _add(self, now: float, gpu: str, is_for_guest: bool) -> Child:
        child = Child(next(self._ids), gpu, is_for_guest, now, has_process=False, is_ready=True)
        self.children[child.id] = child
        self.has_started = True
        return child

    def start_process(self, now: float, child: Child, reason: str, gpu: GPU | None = None) -> None:
        child.has_process = True
        child.is_ready = False
        child.idle_since = now
        child.silence = Silence(Awaited.READINESS, now)
        lowers_integrity = not self._backoffs.is_suspended(_identify_low_integrity(child))
        self._outbox.add(StartChild(child.id, lowers_integrity, reason, gpu))

    def stop(self, now: float, child: Child, reason: str) -> None:
        self._remove(now, child, reason)

    def end_direct(self, now: float, worker: Worker, reason: str) -> None:
        """Ends a worker's child or guest, if it has one."""
        if child := self.find_direct(worker.gpu):
            self._remove(now, child, reason)
        elif worker.is_guest and worker.owns_gpu:  # A GuestClosed may be about an earlier guest.
            self._outbox.add(CloseGuest(worker.gpu))
            self.note_closed_guest(worker)

    def note_closed_guest(self, worker: Worker) -> None:
        self.guest_starts.pop(worker.gpu, None)
        if worker.is_guest and worker.has_child:
            worker.apply(Trigger.END)

    def note_import(self, now: float, child: Child, pack: str) -> None:
        child.importing = pack
        child.silence = Silence(Awaited.IMPORT, now)

    def note_ready(self, now: float, child: Child) -> None:
        child.is_ready = True
        child.importing = ""
        child.silence = None
        child.idle_since = now
        self._backoffs.forget(backoffs.CHILD)

    def note_exit(self, now: float, child: Child, code: int, output: tuple[str, ...]) -> Loss:
        child.status = ChildStatus(output=output)
        frames = failures.list_frames("\n".join(output))
        error = Reason.CHILD_KILLED() if code == KILLED_EXIT_CODE else Reason.CHILD_EXIT_CODE(code=code)
        return self._lose(now, child, error, frames, has_crashed=True)

    def fail_start(self, now: float, child: Child, failure: Failure, has_crashed: bool = False) -> Loss:
        """A child's failure counts only against its own GPU."""
        failed_job = self._remove(now, child, failure.summary)
        self.has_started = False
        if failure.stage == failures.GPU or has_crashed:
            self._backoffs.count(_identify_low_integrity(child), failure)
        if not child.is_for_guest:
            return Loss(direct_gpu=child.gpu, failure=failure)
        self._count_failure(now, backoffs.CHILD, failure)
        return Loss(failed_job)

    # The following methods follow the jobs of children.

    def reserve(self, child: Child, job: Job) -> None:
        child.job = job
        if job.is_built_in:
            child.loaded = Loaded()

    def send(self, now: float, child: Child, job: Job) -> None:
        child.silence = Silence(Awaited.ACCEPTANCE, now)
        child.has_had_job = True
        if job.is_guest and self.workers[job.gpu].stage is Stage.VACANT:  # The job's driver starts the guest.
            self.workers[job.gpu].apply(Trigger.TAKE)
        child.has_seen_prompt |= not job.is_built_in
        self._outbox.add(SendJob(job, child.id, self.count_loaded_direct()))

    def note_progress(self, now: float, child: Child) -> None:
        if child.is_working:
            child.silence = Silence(Awaited.PROGRESS, now)

    def cancel(self, now: float, job: Job, reason: str) -> None:
        """Ends an unfinished job. Its child stays busy until it has confirmed that."""
        if job.is_done:
            return
        child = self.find_holder(job.id)
        if child is not None and job.phase is Phase.PREPARING:
            child.job = None
        elif child is not None:
            inactive_seconds = child.silence.inactive_seconds if child.silence else 0.0
            child.silence = Silence(Awaited.CANCELLATION, now, inactive_seconds=inactive_seconds)
            self._outbox.add(CancelJob(job, child.id, reason))
        job.phase = Phase.CANCELLED
        job.error = job.error or Reason.JOB_CANCELLED()

    def release(self, now: float, child: Child) -> None:
        """Makes a child idle after the end of its job."""
        if child.job is not None and (child.job.has_sampled or child.job.is_delivering):
            self._backoffs.forget(backoffs.RESTART)
        child.job = None
        child.silence = None
        child.idle_since = now

    def _lose(self, now: float, child: Child, error: str, frames: tuple[str, ...], has_crashed: bool) -> Loss:
        """Removes a child that crashes or hangs."""
        output = () if child.has_seen_prompt else child.status.output
        summary: str = Reason.CHILD_CRASHES() if has_crashed else Reason.CHILD_HANGS()
        failure = Failure(failures.PROCESS, summary, error, frames, output)
        if not child.is_ready and not child.importing:
            summary = Reason.CHILD_CRASHES_AT_START() if has_crashed else Reason.CHILD_HANGS_AT_START()
            return self.fail_start(now, child, dataclasses.replace(failure, summary=summary), has_crashed)
        failed_job = self._remove(now, child, failure.text)
        if child.importing:
            self.has_started = False
            pack_reason = Reason.PACK_CRASHES() if has_crashed else Reason.PACK_HANGS()
            self._backoffs.count(Scope(Attempt.PACK, work=child.importing), pack_reason)
            summary = f"{child.importing} {pack_reason}"
            self._count_failure(now, None, dataclasses.replace(failure, stage=failures.PACK, summary=summary))
            return Loss(failed_job, has_broken_pack=True)
        if failed_job is not None:  # It counts against that GPU's worker.
            failed_job.failure = failure
        elif child.job is not None:  # Its prompt has given up that job already.
            return Loss(direct_gpu=child.gpu, failure=failure)
        else:
            self._count_failure(now, None, failure)
        return Loss(failed_job)

    def _remove(self, now: float, child: Child, reason: str) -> Job | None:
        """Returns the job that fails with that child."""
        del self.children[child.id]
        self._outbox.add(StopChild(child.id, reason, not child.is_for_guest))
        if not child.is_for_guest:
            self.workers[child.gpu].apply(Trigger.END)
        if child.gpu in self.guest_gpus and not child.is_ready:  # Only its process has failed, which few jobs need.
            successor = self._add(now, child.gpu, is_for_guest=True)
            successor.loaded = child.loaded
            successor.loaded_epoch = child.loaded_epoch
        elif child.gpu in self.guest_gpus:  # A guest ends with its child.
            self.end_direct(now, self.workers[child.gpu], reason)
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


def _identify_low_integrity(child: Child) -> Scope:
    """The children of guests open no GPU, so they share one scope."""
    return Scope(Attempt.LOW_INTEGRITY, "" if child.is_for_guest else child.gpu)
