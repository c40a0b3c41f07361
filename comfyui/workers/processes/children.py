# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The running child processes. It turns their messages into events, and stores their results."""

from __future__ import annotations

import concurrent.futures
import dataclasses
import functools
import logging
import sys
import time
from collections.abc import Callable, Mapping

import comfy.model_management
import folder_paths

from ...cluster.cluster import memory_size
from ...scheduler import events
from ...scheduler.actions import StartChild, StopChild
from ...scheduler.gpus import GPU
from ...scheduler.retries import failures
from ...scheduler.workers import pool
from ...scheduler.workers.job import Purpose
from .. import settings
from ..checks import Checks
from ..hardware.memory import Budget
from ..job_data import row_exchange
from ..job_data.preparation import JobData
from ..planning import catalog
from ..protocol import gpu_choice, messages
from . import repeats
from .child_reports import ChildReports
from .noise import Noise
from .process import Child

log = logging.getLogger("distorch")

EXIT_SECONDS = 10.0  # The system has this long to free the GPU of a killed child.
NORMAL_INTEGRITY = (
    "the child process starts without Windows' low integrity level, because the GPU's driver may not "
    "work with it. Native code of node packs can write files in that process until you press Try again"
)


def _describe_device(gpu: GPU) -> messages.Device:
    kind = gpu_choice.find_kind(gpu.device.partition(":")[0])
    return {"name": gpu.device, "kind": kind, "model": gpu.model, "uuid": "" if gpu.uuid == gpu.device else gpu.uuid}


class Children:
    """Only the thread of the actions starts and stops children. Any thread may use the other methods."""

    def __init__(
        self, post: Callable[[events.Event], object], jobs: Mapping[int, JobData], budget: Budget, checks: Checks
    ) -> None:
        # By job: it gets the end of the nodes that a child runs for a guest, which is not the end of that job.
        self.data_ends: dict[int, concurrent.futures.Future[messages.End]] = {}
        # ComfyUI-MultiGPU's nodes change ComfyUI's device later.
        self._device = comfy.model_management.get_torch_device()
        self.noise = Noise(self._device, budget.execution_thread)
        self._post = post
        self._jobs = jobs
        self._budget = budget
        self._checks = checks
        self._running: dict[int, Child] = {}  # By the core's ids.
        self._direct_uuids: dict[int, str] = {}  # By the ids of the running children.
        self.reports = ChildReports(self._read_direct_jobs)

    def find(self, child_id: int) -> Child | None:
        return self._running.get(child_id)

    def read_statuses(self) -> dict[int, events.ChildStatus]:
        running = dict(self._running).items()
        return {
            child_id: events.ChildStatus(
                output=tuple(child.output), cpu_seconds=child.read_cpu_seconds(), awaits_comfyui=child.awaits_comfyui
            )
            for child_id, child in running
        }

    def _read_direct_jobs(self) -> dict[str, bool]:
        """Returns by GPU UUID whether the child there has a job."""
        direct = dict(self._direct_uuids).items()
        return {uuid: child.has_job for number, uuid in direct if (child := self.find(number))}

    def start(self, action: StartChild, known: catalog.Catalog) -> None:
        if not action.lowers_integrity and sys.platform == "win32":
            log.warning("distorch: %s", NORMAL_INTEGRITY)
        on_message = functools.partial(self._receive, action.child)
        on_exit = functools.partial(self._note_exit, action.child)
        try:
            gpu = _describe_device(action.gpu) if action.gpu else None
            setup = settings.describe_comfyui(known, action.lowers_integrity, gpu)
            if gpu:
                setup["comfyuis_gpu"] = gpu_choice.identify(self._device)
                setup["comfyuis_kind"] = gpu_choice.find_kind(self._device.type)
            if action.gpu_uuid:
                self._direct_uuids[action.child] = action.gpu_uuid
            self._running[action.child] = Child(setup, folder_paths.get_temp_directory(), on_message, on_exit)
            self.reports.wake()
        except OSError as error:
            failure = failures.Failure(failures.START, pool.START_SUMMARIES[failures.START], str(error))
            self._post(events.ChildStartFailed(action.child, failure))

    def stop(self, action: StopChild) -> None:
        self._direct_uuids.pop(action.child, None)
        self.reports.wake()
        if child := self._running.pop(action.child, None):
            child.stop()
            if action.frees_gpu:
                child.await_exit(EXIT_SECONDS)

    def _note_exit(self, child_id: int, child: Child, code: int) -> None:
        if self.find(child_id) is child:  # After a stop, its successor may have that GPU's job.
            for job_id, data in dict(self._jobs).items():
                if data.job.gpu == child.gpu and not data.job.is_guest:
                    self.judge_partial_repeat(job_id)
        child.has_job = False
        self._post(events.ChildExited(child_id, code, tuple(child.output)))

    def _receive(self, child_id: int, child: Child, message: messages.FromChild, body: bytes) -> None:
        if message["type"] == "end":
            child.has_job = False
            self.reports.wake()
        if message["type"] == "draw":
            self.noise.answer(message, body, child.send)
        elif message["type"] == "rows":
            self.note_rows(message, body, child.send)
        elif message["type"] == "memory":
            child.send({"type": "reply", "call": message["call"], "error": self._attach_memory(message)})
        elif message["type"] == "checked":
            self.note_kernel_check(child.gpu, message)
        elif message["type"] == "importing":
            self._post(events.ChildImporting(child_id, message["pack"]))
        elif message["type"] == "ready":
            self._note_ready(child_id, child, message)
        elif message["type"] == "failed":
            failure = failures.parse_failure({**message, "summary": pool.START_SUMMARIES[message["stage"]]})
            self._post(events.ChildStartFailed(child_id, dataclasses.replace(failure, output=tuple(child.output))))
        elif message["type"] == "end" and (end := self.data_ends.pop(message["id"], None)) is not None:
            end.set_result(message)
        else:
            self.note_job_message(message, body)

    def note_kernel_check(self, gpu: str, message: messages.KernelsChecked) -> None:
        """Voids a faulty GPU's job at once, because its results could overtake the core's cancellation.

        No image depends on the built-in prompt, and the smoke test would blame ComfyUI for its missing result.
        """
        if gpu in (excluded := self._checks.conclude_built_in(gpu, message["code"], message["fault"])):
            if (data := self._jobs.get(message["id"])) and data.job.gpu == gpu:
                data.is_void = not data.job.is_built_in
            self._post(events.ExclusionsRead(excluded))

    def _find_usable(self, job_id: int) -> JobData | None:
        data = self._jobs.get(job_id)
        return None if data is None or data.is_void else data

    def _attach_memory(self, offer: messages.MemoryOffer) -> messages.ReplyError | None:
        """After an error, the child sends that result through its pipe."""
        data = self._find_usable(offer["id"])
        if data is None or data.results is None:
            return {"text": "its job has been discarded"}
        try:
            data.answers.attach(offer["name"], offer["address"])
        except OSError as error:
            log.debug("distorch: a result of job %d cannot use shared memory: %s", offer["id"], error)
            return {"text": str(error)}
        return None

    def note_rows(self, message: messages.RowsAnswer, body: bytes, send: row_exchange.Send) -> None:
        """Each answer counts as a step. The child does not know how many will follow."""
        data = self._find_usable(message["id"])
        if data and data.job.purpose is Purpose.ROWS and data.rows.receive(message, body, send):
            self._post(events.JobStepped(message["id"], data.job.cut.targets[0], data.rows.count, data.rows.count + 1))

    def note_job_message(self, message: messages.AboutJob, body: bytes) -> None:
        """Handles a report of a child, or of a guest on another PC."""
        if message["type"] == "active" or message["type"] == "node" or message["type"] == "part":
            self._note_activity(message, body)
        elif message["type"] == "step":
            if (data := self._find_usable(message["id"])) and data.results is not None:
                data.results.note_step(message, body)
        elif message["type"] == "discarded":
            self._post(events.ResultDiscarded(message["id"], message["reason"]))
        elif message["type"] == "progress":
            if (data := self._jobs.get(message["id"])) and data.results is not None:
                data.results.note_progress(message)
            self._post(events.JobStepped(message["id"], message["node"], message["value"], message["total"]))
        elif message["type"] == "computed":
            self._post(events.JobComputed(message["id"]))
        elif message["type"] == "end":
            if message["failure"]:
                self.judge_partial_repeat(message["id"])
            failure = message["failure"] or self._judge_repeat(message["id"])
            cause = failures.parse_failure(failure) if failure else None
            self._post(events.JobEnded(message["id"], cause, message["failed_node"], frozenset(message["finished"])))

    def _note_ready(self, child_id: int, child: Child, message: messages.Ready) -> None:
        self._budget.child_ram_bytes = message["ram_bytes"]
        cost = f"after {time.monotonic() - child.start_time:.1f} s, with {memory_size(message['ram_bytes'])} of RAM"
        log.info("distorch: process %d is ready to sample queued prompts on another GPU %s", child.pid, cost)
        reasons = message["failed"].items()
        causes = [failures.describe_import(pack, reason, message["tracebacks"][pack]) for pack, reason in reasons]
        self._post(events.ChildReady(child_id, catalog.read_imports(message), causes))

    def _note_activity(self, message: messages.Active | messages.NodeState | messages.ResultPart, body: bytes) -> None:
        """Records a job's progress or a part of a result, and wakes a prompt that waits for a node."""
        data = self._find_usable(message["id"])
        event: events.Event = events.JobActive(message["id"])
        if data is None or data.results is None:
            pass
        elif message["type"] == "active":
            data.results.note_passed(message["passed"])
        elif message["type"] == "node":
            data.results.note_node(message)
        else:
            try:
                data.results.add_part(message, body)
                event = events.AnswerReceived(message["id"], data.answers.size)
            except OSError as error:
                event = events.AnswerReceived(message["id"], data.answers.size, storage_error=str(error))
        self._post(event)

    def judge_partial_repeat(self, job_id: int) -> None:
        """Compares the results that a failed spot check has sent, because a wrong one excludes its GPU even so."""
        data = self._find_usable(job_id)
        if data is None or data.results is None or data.job.reference is None or data.job.is_proof or data.job.is_done:
            return
        try:
            repeat = data.repeat._replace(is_partial=True)
            self._post(events.ExclusionsRead(self._checks.conclude(data.job, repeat, data.has_other_version)))
        except Exception:  # The job's end must still be reported.
            log.debug("distorch: cannot compare the results of a check on %s", data.job.gpu, exc_info=True)

    def _judge_repeat(self, job_id: int) -> messages.JobFailure | None:
        """Compares the results of a check that has ended. Returns a failure if that is impossible."""
        data = self._find_usable(job_id)
        if data is None or data.job.reference is None or data.job.is_done:
            return None
        try:
            self._post(events.ExclusionsRead(self._checks.conclude(data.job, data.repeat, data.has_other_version)))
        except Exception as error:  # Another PC may send any values.
            log.debug("distorch: cannot compare the results of a check on %s", data.job.gpu, exc_info=True)
            return repeats.refuse(f"the results of its check cannot be compared ({type(error).__name__})")
        return None
