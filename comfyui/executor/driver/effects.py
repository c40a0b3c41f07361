# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Carries out the core's actions."""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable, Sequence
from typing import Any

from ...cluster.endpoint import state as endpoint_state
from ...cluster.endpoint import unload
from ...errors import ClusterError
from ...scheduler import actions, events
from ...scheduler.gpus import GPU
from ...scheduler.timing.estimates import Estimates
from ...scheduler.timing.pace import Change
from ...scheduler.workers.job import Job
from ...workers.checks import Checks
from ...workers.hardware import estimates, memory
from ...workers.hardware.gpus import Usage
from ...workers.job_data import weight_copies
from ...workers.job_data.preparation import JobData, Preparer
from ...workers.planning import files
from ...workers.planning.catalog import Catalog
from ...workers.processes.children import EXIT_SECONDS, Children
from ...workers.processes.guests import Guests
from . import stored_origins, stored_times
from .task_thread import TaskThread

log = logging.getLogger("distorch")

FREE_SECONDS = 10.0


class Effects:
    def __init__(
        self,
        post: Callable[[events.Event], Sequence[actions.Reply]],
        find_catalog: Callable[[], Catalog],
        read_gpus: Callable[[], Sequence[GPU]],
        read_usage: Callable[[], Usage],
        queue: Any,
        checks: Checks,
    ) -> None:
        """read_gpus asks the cluster. queue is ComfyUI's PromptQueue."""
        self.jobs: dict[int, JobData] = {}  # By id. Only the thread of the actions changes it.
        # It gets each new check with the built-in prompt, and returns whether it takes over the job's results.
        self.accompany_readiness: Callable[[JobData], bool] = lambda _: False
        self.needs_built_in_check = False  # See events.Tick.
        self.budget = memory.Budget()
        self.children = Children(post, self.jobs, self.budget, checks)
        self.guests = Guests(post, self.children, checks.proofs)
        self.preparer = Preparer(checks, read_gpus)
        self._post = post
        self._find_catalog = find_catalog
        self._read_usage = read_usage
        self._queue = queue
        self._checks = checks
        self._gpus_freed = threading.Event()  # It is set when all workers that had to end have done so.
        self._gpus_freed.set()
        self._actions = TaskThread("distorch-lookahead-actions", lambda: post(events.DriverFailed()))
        self._requests = TaskThread("distorch-lookahead-requests")
        self._estimates = TaskThread("distorch-lookahead-estimates")
        self._cleanup = TaskThread("distorch-lookahead-cleanup")

    def start(self) -> None:
        self._actions.start()
        self._requests.start()
        self._estimates.start()
        self._cleanup.start()
        self.children.reports.start()

    def submit(self, action: actions.Action) -> None:
        """Does no I/O, so that the caller can keep the actions in order by holding its lock."""
        if isinstance(action, actions.ReadEstimates):
            self._estimates.submit(functools.partial(self._read_estimates, action))
        else:
            self._actions.submit(functools.partial(self._carry_out, action))
        if isinstance(action, actions.StopChild) and action.frees_gpu:
            self._gpus_freed = threading.Event()
            self._actions.submit(self._gpus_freed.set)

    def await_freed_gpus(self) -> None:
        """Waits until the children on the running prompt's GPUs have ended. An agent ends its guest itself."""
        self._gpus_freed.wait(EXIT_SECONDS)

    def read_statuses(self) -> dict[int, events.ChildStatus]:
        counts = self.guests.count_messages()
        statuses = {child: events.ChildStatus() for child in counts} | self.children.read_statuses()
        return {child: status._replace(guest_messages=counts.get(child)) for child, status in statuses.items()}

    def watch(self, job: Job) -> None:
        """Asks a job's child for the steps of its samplings. Any thread may call it."""
        data = self.jobs.get(job.id)
        if job.is_guest:
            self.guests.watch(job.id)
        elif data is not None and (child := self.children.find(data.child)):
            child.send({"type": "watch", "id": job.id})

    def _carry_out(self, action: actions.Action) -> None:
        if isinstance(action, actions.Log):
            level = logging.WARNING if action.is_warning else logging.INFO
            log.log(level, "distorch: %s", action.text, extra={"distorch_topic": action.topic})
        elif isinstance(action, actions.StartChild):
            log.debug("distorch: child %d starts, because %s", action.child, action.reason)
            self.children.start(action, self._find_catalog())
        elif isinstance(action, actions.StopChild):
            log.debug("distorch: child %d ends: %s", action.child, action.reason)
            self.children.stop(action)
        elif isinstance(action, actions.CloseGuest):
            self.guests.close(action.gpu)
        elif isinstance(action, actions.UnloadGuest):
            self.guests.unload(action.gpu)
        elif isinstance(action, actions.UnloadChild):
            if child := self.children.find(action.child):
                child.send({"type": "unload"})
        elif isinstance(action, actions.PrepareJob):
            self._prepare(action)
        elif isinstance(action, actions.SendJob):
            self._send(action)
        elif isinstance(action, actions.CancelJob):
            if action.job.is_guest:
                self.guests.cancel(action.job.id)
            elif child := self.children.find(action.child):
                child.cancel(action.job.id)
        elif isinstance(action, actions.DiscardJob):
            if data := self.jobs.pop(action.job.id, None):
                log.debug("distorch: job %d is discarded: %s", action.job.id, action.reason)
                if not data.is_lent:
                    data.answers.discard()
                    self._cleanup.submit(data.answers.close)
        elif isinstance(action, actions.SharePinnedRAM):
            self.budget.share_pinned_ram(action.children)
        elif isinstance(action, actions.FreeCluster):
            unload.start_freeing(self._queue, endpoint_state.cluster.free, dict(action.flags))
        elif isinstance(action, actions.FreeGPU):
            self._cleanup.submit(functools.partial(_free_gpu, action.gpu))
        elif isinstance(action, actions.SaveTimes):
            self._cleanup.submit(functools.partial(stored_times.write, action.times))
        elif isinstance(action, actions.SaveOrigins):
            self._cleanup.submit(functools.partial(stored_origins.write, action.origins))
        elif isinstance(action, actions.FailCheck):  # The next job's preparation must come after it.
            self._requests.submit(functools.partial(self._checks.note_failure, action.job, action.note))
        else:
            raise TypeError(f"the driver cannot carry out {action!r}")

    def _read_estimates(self, action: actions.ReadEstimates) -> None:
        answer = Estimates()
        try:
            answer = estimates.read(action, self._read_usage())
        except ClusterError as error:
            log.debug("distorch: only measurements choose the route, because there is no forecast: %s", error)
        finally:
            self._post(events.EstimatesRead(action.subject, answer))

    def _prepare(self, action: actions.PrepareJob) -> None:
        job = action.job
        log.debug("distorch: job %d (%s) starts on %s, because %s", job.id, job.purpose.name, job.gpu, job.reason)
        data = JobData(job)
        self.jobs[job.id] = data
        data.is_lent = job.is_built_in and self.accompany_readiness(data)

        def prepare() -> None:
            if not job.is_done:
                self._post(self.preparer.prepare(action, data))

        self._requests.submit(prepare)

    def _send(self, action: actions.SendJob) -> None:
        child = self.children.find(action.child)
        data = self.jobs[action.job.id]
        if data.request is not None:
            data.child = action.child
            data.request["direct_children"] = action.direct_children
            if not action.job.is_guest:
                data.request["copy_growth_bytes"] = _count_copy_growth(action)
            if action.job.is_guest:
                self.guests.start(action, data, data.request)
            elif child is not None:
                child.gpu = action.job.gpu
                child.send_job(data.request, data.payloads)
                self.children.reports.wake()
        data.request = None
        data.payloads = {}


def _count_copy_growth(action: actions.SendJob) -> int:
    file_bytes = files.measure_models(*action.job.own_plan.users_loaders.values())
    return weight_copies.count_allowed_growth(
        file_bytes, action.job.pace.change is Change.FILES, action.direct_children
    )


def _free_gpu(gpu: str) -> None:
    try:
        endpoint_state.cluster.client().send("POST", "/v1/free", {"devices": [gpu], "free_memory": True}, FREE_SECONDS)
    except ClusterError as error:
        log.warning("distorch: the cluster's models stay on %s until they have been idle for long: %s", gpu, error)
