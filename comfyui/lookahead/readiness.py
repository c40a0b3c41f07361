# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Proves that each other PC can help, by running a tiny job through a child and that PC while ComfyUI is idle.

A proof lasts until ComfyUI ends, because a new ComfyUI, driver or pack needs a restart. It also ends when the other
PC's GPU, driver or software changes, when the children get other packs, and when a child cannot start.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import threading

from ..checking.store import PC
from ..endpoint import demo_model
from ..endpoint import state as endpoint_state
from ..errors import ClusterError
from ..prompts.plan import Cut, Mode, Plan
from . import failures, queued, readiness_job
from .catalog import Permissions
from .forecast import Pace
from .machines import NODES_SECONDS
from .old_state import State
from .pool import Job, backoff_seconds

log = logging.getLogger("distorch")

JOB_SECONDS = 300.0  # for a PC to start PyTorch, load the demo model and make two steps
PLAN = Plan()  # of every readiness job

Subject = tuple[PC, Permissions]  # what a proof is about


@dataclasses.dataclass
class _Attempts:
    count: int = 0  # that have failed
    next_start: float = 0.0
    error: str = ""  # of the latest one
    is_full: bool = False  # the demo model would have evicted another one


class Readiness:
    """Owns the proofs and the running readiness jobs. The caller holds the dispatcher's lock, except for start_due.

    These jobs are not among State.jobs, so that no forecast learns from them and no prompt waits for them.
    """

    def __init__(self, state: State, lock: threading.Condition) -> None:
        self._state = state
        self._lock = lock
        self._proven: set[Subject] = set()
        self._running: dict[Subject, Job] = {}
        self._attempts: dict[Subject, _Attempts] = {}
        self._to_release: set[str] = set()  # the PCs that may still hold the demo model
        self._epochs = itertools.count()

    def list_pcs(self) -> list[PC]:
        """Returns the other PCs that could take a job now."""
        state = self._state
        is_on = state.settings.uses_other_pcs and state.settings.samples_ahead
        return [pc for pc in state.household.pcs if is_on and pc.name in state.household.others]

    def is_proven(self, pc: PC) -> bool:
        return self._identify(pc) in self._proven

    def is_running(self, pc: PC) -> bool:
        return self._identify(pc) in self._running

    def is_full(self, pc: PC) -> bool:
        return self._attempts.get(self._identify(pc), _Attempts()).is_full

    def find_error(self, pc: PC) -> str:
        """Returns why the latest attempt has ended without a proof, or ""."""
        return self._attempts.get(self._identify(pc), _Attempts()).error

    @property
    def is_pending(self) -> bool:
        """Whether a job may become due without an event."""
        if self._state.failures.is_stopped(failures.CHILD):
            return False
        return any(not self.is_proven(pc) and self._state.may_try(PLAN, pc.name) for pc in self.list_pcs())

    def list_due(self) -> list[PC]:
        """Returns the PCs whose job could start now."""
        state = self._state
        if not state.is_comfyui_idle:
            return []
        idle = state.list_idle_others()
        unproven = (pc for pc in self.list_pcs() if not self.is_proven(pc) and not self.is_running(pc))
        allowed = (pc for pc in unproven if pc.name in idle and state.may_try(PLAN, pc.name))
        return [pc for pc in allowed if state.clock() >= self._attempts.get(self._identify(pc), _Attempts()).next_start]

    def start_due(self) -> None:
        """Starts jobs, and unloads the demo model after them. It asks the cluster, so it takes the lock itself."""
        with self._lock:
            in_use = {job.machine for job in self._running.values()}
            released = self._to_release - in_use if self._state.is_comfyui_idle else set()
            due = self.list_due()[: self._state.pool.idle_count]
        try:
            for name in released:
                demo_model.release(endpoint_state.cluster.client(), name)
                with self._lock:
                    self._to_release.discard(name)
            for pc in due:
                has_space = demo_model.has_free_memory(endpoint_state.cluster.client(), pc.name)
                with self._lock:
                    self._start(pc, has_space)
        except ClusterError as error:
            log.debug("distorch: the cluster does not answer about the readiness job: %s", error)
            with self._lock:
                for pc in due:
                    self._postpone(self._identify(pc), str(error))

    def receive(self, job: Job) -> bool:
        """Learns from a job's progress, and returns whether it is a readiness job. A queued prompt's job is a proof too."""
        if job.plan is PLAN:
            self.update()
            return True
        if job.has_sampled and job.plan.mode is Mode.OTHER_PCS:
            for pc in self.list_pcs():
                if pc.name == job.machine:
                    self._prove(self._identify(pc))
        return False

    def update(self) -> None:
        """Judges the finished jobs, and cancels those that are in the way of a prompt or have lost their PC."""
        state = self._state
        if state.failures.find(failures.CHILD) is not None:
            self._proven = set()
        present = set(map(self._identify, self.list_pcs()))
        for subject, job in list(self._running.items()):
            if job.is_done and not job.error:
                log.info("distorch: %s has passed its test job", job.machine)
                self._prove(subject)
            elif job.is_done:
                if job.failure is not None and job.failure.stage == failures.NODE:  # the user cannot change that node
                    summary = f"the test job for {job.machine} fails in this ComfyUI"
                    job.failure = dataclasses.replace(job.failure, stage=failures.TEST, summary=summary)
                state.count_failure(job)
                self._postpone(subject, job.error)
                log.warning("distorch: the test job on %s has failed: %s", job.machine, job.error)
            elif state.clock() - job.pace.start > JOB_SECONDS and state.pool.awaits_cluster(job):
                late = failures.Failure("compute", f"{job.machine} does not finish its test job", "")
                state.failures.count(state.clock(), failures.identify_work(PLAN, job.machine), late)
                self._postpone(subject, late.summary)
            elif state.is_comfyui_idle and subject in present:
                continue
            state.drop(job)
            del self._running[subject]
            self._to_release.add(job.machine)

    def reset(self) -> None:
        """Has every PC tested again at once."""
        self._proven = set()
        self._attempts = {}

    def _identify(self, pc: PC) -> Subject:
        return pc, self._state.settings.permissions

    def _prove(self, subject: Subject) -> None:
        self._proven.add(subject)
        self._attempts.pop(subject, None)
        self._state.failures.forget(failures.identify_work(PLAN, subject[0].name))

    def _postpone(self, subject: Subject, error: str) -> None:
        attempts = self._attempts.setdefault(subject, _Attempts())
        attempts.error = error
        attempts.count += 1
        attempts.next_start = self._state.clock() + backoff_seconds(attempts.count + 1)

    def _start(self, pc: PC, has_space: bool) -> None:
        state = self._state
        if pc not in self.list_due():
            return
        attempts = self._attempts.setdefault(self._identify(pc), _Attempts())
        attempts.is_full = not has_space
        if not has_space:
            attempts.next_start = state.clock() + NODES_SECONDS
            return
        prompt = readiness_job.make_prompt(state.household.list_excludes(pc.name))
        targets = [readiness_job.TARGET]
        job = Job(PLAN, Cut(prompt, targets, [], []), pc.name, Pace(state.clock()))
        request = queued.make_bare_request(queued.Queued("", 0, prompt, PLAN, {}), prompt, targets)
        # A new epoch empties the child's cache, which would otherwise answer without the PC.
        if state.pool.start(job, {**request, "epoch": f"readiness {next(self._epochs)}"}, {}):
            self._running[self._identify(pc)] = job
