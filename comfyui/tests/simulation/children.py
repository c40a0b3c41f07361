# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays the workers of a simulated household, and the children that prepare the guests' data."""

import math

from comfyui.scheduler import actions, events
from comfyui.scheduler.retries import failures
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers.job import Purpose

from .workflows import SAMPLER, find_prompt

# These hold models, beside the children, which are named by their ids.
AGENT = "agent"
GUEST = "guest"

MESSAGE_SECONDS = 0.002  # For a thread to wake, or a message to arrive.
CHILD_START_SECONDS = 15.0
HEARTBEAT_SECONDS = 2.0  # Of a guest.
READINESS_SECONDS = 1.0
UNLOAD_SECONDS = 0.3
DELIVERY_SECONDS = 0.02  # For a guest's decoded image.
RESULT_BYTES = 1 << 20
LOST_GUEST = Failure("connection", "its connection has ended", "")
CRASHED_GUEST = Failure(failures.PROCESS, "its guest child crashes", "exit code -1")
# Each has the node in which it occurs.
JOB_FAILURES = {
    "node error": (Failure(failures.NODE, "a node fails", "ValueError"), SAMPLER),
    "text error": (Failure(failures.NODE, "the encoder fails", "ValueError"), "text"),
    "data error": (Failure(failures.NODE, "a data node fails", "OSError"), "latent"),
    "kernel error": (Failure("compute", "its GPU fails", "NotImplementedError"), SAMPLER),
    "out of memory": (Failure(failures.CHILD_MEMORY, "it lacks memory", "OutOfMemoryError"), SAMPLER),
    "lost connection": (LOST_GUEST, ""),
}
JOB_FAULTS = (*JOB_FAILURES, "crash", "hang", "discarded result", "full disk", "refusal")


class Children:
    def __init__(self, world):
        self.next_messages = {}  # By job: the time of its next message.
        self._world = world
        self._running = {}  # By the id of a child: its unfinished job, or None.
        self._opened = {}  # By the name of a GPU in ComfyUI's PC: the id of its latest child. "" prepares data.
        self._with_process = set()  # The ids of all children that have been started.
        self._starting = set()  # The ids of children, as is the next.
        self._hanging = set()
        self._guests_ready_at = {}  # By GPU.
        self._frozen_guests = {}  # By GPU: the time at which its guest froze.
        self._cancelled = set()  # The ids of jobs, as is the next.
        self._ended = set()

    def read_statuses(self):
        def describe(child, job):
            now = self._world.now
            if job is not None and job.is_guest:
                heartbeats = self._count_heartbeats(job.gpu)
                return events.ChildStatus(cpu_seconds=0.0, guest_messages=heartbeats if self._has_guest(job) else None)
            is_working = (job is not None or child in self._starting) and child not in self._hanging
            return events.ChildStatus(cpu_seconds=now if is_working else 0.0)

        return {child: describe(child, job) for child, job in self._running.items()}

    def list_processes(self):
        return [child for child in self._running if child in self._with_process]

    def read_starting_guests(self):
        return {
            gpu: self._count_heartbeats(gpu) for gpu, time in self._guests_ready_at.items() if time > self._world.now
        }

    def _count_heartbeats(self, gpu):
        return int(self._frozen_guests.get(gpu, self._world.now) / HEARTBEAT_SECONDS)

    def carry_out(self, action):
        world = self._world
        if isinstance(action, actions.StartChild):
            self._running[action.child] = None
            self._with_process.add(action.child)
            self._opened[action.gpu_uuid] = action.child
            world.spawn(self._start(action.child))
        elif isinstance(action, actions.StopChild):
            self._end_child(action.child)
        elif isinstance(action, actions.UnloadChild):
            world.spawn(self._unload(action.child))
        elif isinstance(action, actions.UnloadGuest):
            world.unload(GUEST, action.gpu)
        elif isinstance(action, actions.CloseGuest):
            self._close_guest(action.gpu)
        elif isinstance(action, actions.PrepareJob):
            world.post_later(MESSAGE_SECONDS, self._prepare(action.job))
        elif isinstance(action, actions.SendJob):
            self._running[action.child] = action.job
            world.spawn(self._run_job(action.job, action.child))
        elif isinstance(action, actions.CancelJob):
            self._cancelled.add(action.job.id)
            # A child notices that only after its present step or load.
            if action.job.is_guest and not self._is_deaf(action.job, action.child):
                world.spawn(self._end_job(action.job, action.child), MESSAGE_SECONDS)

    def freeze_data_childs_start(self):
        """Returns False if no guest's child is starting."""
        starting = {self._opened.get("")} & self._starting & self._running.keys()
        self._hanging |= starting
        return bool(starting)

    def is_starting(self, gpu):
        if gpu.is_local:
            return self._opened.get(gpu.name) in self._starting & self._running.keys()
        return self._guests_ready_at.get(gpu.name, 0.0) > self._world.now

    def freeze(self, gpu):
        """Stops a GPU's direct or guest child until the core ends it."""
        if gpu.is_local:
            self._hanging.add(self._opened[gpu.name])
        elif gpu.name in self._guests_ready_at:
            self._frozen_guests.setdefault(gpu.name, self._world.now)
            if self._guests_ready_at[gpu.name] > self._world.now:
                self._guests_ready_at[gpu.name] = math.inf

    def crash(self, gpu):
        """Ends a GPU's direct or guest child."""
        if gpu.is_local:
            self._crash(self._opened[gpu.name])
        else:
            self._close_guest(gpu.name, CRASHED_GUEST)
            self._world.post(events.GuestClosed(gpu.name))

    def crash_one(self):
        if processes := self.list_processes():
            self._crash(self._world.faults.choice(processes))

    def lose_guests(self):
        for gpu in list(self._guests_ready_at):
            self._close_guest(gpu)
            self._world.post(events.GuestClosed(gpu))

    def _start(self, child):
        world = self._world
        fault = world.draw_fault("failure", "crash", "hang", "crash in a pack")
        self._starting.add(child)
        if fault == "hang":
            self._hanging.add(child)
        yield CHILD_START_SECONDS / 2
        if child in self._hanging:
            return
        if fault == "failure":
            world.post(events.ChildStartFailed(child, Failure(failures.GPU, "it cannot open the GPU", "RuntimeError")))
        elif fault in ("", "crash in a pack"):
            world.post(events.ChildImporting(child, "a pack"))
        if fault.startswith("crash"):
            self._crash(child)
        yield CHILD_START_SECONDS / 2
        if not fault and child not in self._hanging:
            self._starting.remove(child)
            world.post(events.ChildImporting(child, ""))
            world.post(events.ChildReady(child))

    def _unload(self, child):
        while self._running.get(child) is not None and child not in self._hanging:
            yield UNLOAD_SECONDS
        self._world.unload(child)

    def _crash(self, child):
        self._end_child(child)
        self._world.post(events.ChildExited(child, -11))

    def _end_child(self, child):
        if job := self._running.pop(child, None):
            self._ended.add(job.id)
        self._world.unload(child)

    def _has_guest(self, job):
        return self._guests_ready_at.get(job.gpu, math.inf) <= self._world.now

    def is_unresponsive(self, job):
        child = next((child for child, running in self._running.items() if running is job), None)
        return child is None or self._is_deaf(job, child) or self._world.is_down(self._world.find_gpu(job.gpu))

    def _is_deaf(self, job, child):
        """Returns whether the process that has a job neither continues nor cancels it."""
        if job.is_guest:
            return job.gpu in self._frozen_guests and self._has_guest(job)
        return child in self._hanging

    def _close_guest(self, gpu, failure=LOST_GUEST):
        self._frozen_guests.pop(gpu, None)
        self._guests_ready_at.pop(gpu, None)
        self._world.unload(GUEST, gpu)
        for child, job in self._running.items():
            if job is not None and job.is_guest and job.gpu == gpu:
                self._world.spawn(self._end_job(job, child, failure))

    def _prepare(self, job):
        fault = self._world.draw_fault("no answer", "no file", "no memory")
        if fault == "no memory":
            return events.JobNotPrepared(job.id, "memory is short", is_refused=True)
        failure = Failure(failures.PREPARE, "a file is missing", "OSError") if fault == "no file" else None
        return events.JobNotPrepared(job.id, fault, failure) if fault else events.JobPrepared(job.id)

    def _end_job(self, job, child, failure=None, node=""):
        if job.id not in self._ended:
            self._ended.add(job.id)
            self._release(job, child)
            self._world.post(events.JobEnded(job.id, failure, node))
        yield from ()

    def _release(self, job, child):
        if self._running.get(child) is job:
            self._running[child] = None

    def _run_job(self, job, child):
        world = self._world
        gpu = world.find_gpu(job.gpu)
        fault = world.draw_fault(*JOB_FAULTS)
        fault_time = world.now + world.faults.choice([0.0, world.faults.uniform(0, 5)]) if fault else math.inf
        for seconds, event in self._list_phases(job, child, gpu):
            self.next_messages[job.id] = world.now + seconds
            yield seconds
            while world.is_down(gpu) and job.id not in self._ended and job.id not in self._cancelled:
                yield 1.0
            if job.id in self._ended or self._is_deaf(job, child):
                return
            if job.id in self._cancelled:
                break
            if world.now >= fault_time:
                fault_time = math.inf
                if (yield from self._suffer(fault, job, child)):
                    return
            if isinstance(event, events.JobComputed) and job.purpose is Purpose.QUEUED:
                self._release(job, child)
            world.post(event)
        yield from self._end_job(job, child)

    def _suffer(self, fault, job, child):
        """Returns whether a fault has stopped the job."""
        world = self._world
        if fault == "crash" and child not in self._with_process:
            self.crash(world.find_gpu(job.gpu))
        elif fault == "crash":
            self._crash(child)
        elif fault == "hang":
            self._hanging.update([] if job.is_guest else [child])
        elif fault == "refusal" and job.is_guest:
            world.post(events.GuestRefused(job.gpu, "its ComfyUI differs"))
            yield from self._end_job(job, child, Failure(failures.START, "its ComfyUI differs", ""))
        elif fault in JOB_FAILURES:
            failure, node = JOB_FAILURES[fault]
            yield from self._end_job(job, child, failure, node if node in job.cut.prompt else "")
        elif job.purpose.is_for_prompt:
            reports = {
                "discarded result": events.ResultDiscarded(job.id, "it needs tiles"),
                "full disk": events.AnswerReceived(job.id, 0, storage_error="the disk is full"),
            }
            world.post(reports.get(fault, events.JobActive(job.id)))
        return fault == "hang" or job.id in self._ended

    def _list_phases(self, job, child, gpu):
        """Yields the seconds until each of a job's messages, with that message."""
        world = self._world
        active = events.JobActive(job.id)
        yield MESSAGE_SECONDS, active
        if job.is_guest:
            self._guests_ready_at.setdefault(gpu.name, world.now + CHILD_START_SECONDS)
            while world.now < (ready_at := self._guests_ready_at.get(gpu.name, 0.0)):
                yield min(1.0, ready_at - world.now + 1e-6), active
        if job.is_built_in:
            yield READINESS_SECONDS, active
            return
        prompt = find_prompt(job.item)
        work = world.household.time_work(gpu, prompt)
        steps = list(work.step_seconds)
        process = GUEST if job.is_guest else child
        if load_seconds := world.begin_load(gpu, process, prompt.model):
            # The load outlasts a cancellation, but not its process.
            world.spawn(self._end_load(gpu, process, prompt.model), load_seconds)
            yield load_seconds, active
            steps[min(1, len(steps) - 1)] += world.household.slow_step_seconds
        steps[0] += work.head_seconds
        if job.purpose is Purpose.PRELOAD:
            return
        if job.purpose is Purpose.ROWS:  # The executor plays its further answers.
            warms_up = load_seconds and not world.executor.divides_tokens
            yield work.step_seconds[0] / 2 if warms_up else MESSAGE_SECONDS, events.JobStepped(job.id, SAMPLER, 1, 2)
            while True:
                yield HEARTBEAT_SECONDS / 10, active
        if job.purpose is Purpose.CHECK:
            yield steps[0], active
            world.checked.add((job.gpu, prompt.model))
            return
        for done, seconds in enumerate(steps if SAMPLER not in job.cut.sent else (), 1):
            yield seconds, events.JobStepped(job.id, SAMPLER, done, len(steps))
        yield work.tail_seconds, events.AnswerReceived(job.id, RESULT_BYTES)
        if job.is_guest:
            yield 0.0, events.JobComputed(job.id)
            yield DELIVERY_SECONDS, active

    def _end_load(self, gpu, process, model):
        if process in self._running or process == GUEST and gpu.name in self._guests_ready_at:
            self._world.end_load(gpu, process, model)
        yield from ()
