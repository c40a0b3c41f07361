# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Answers the forwards of the running prompt from a job's answers, and sends the others to the cluster."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator

import torch

from ... import wire
from ...client import Call
from ...errors import ClusterError
from ...forwards import replicas
from ...forwards import state as forwards_state
from ...forwards.forward_cache import Send
from ...remote import Request
from ..core import events
from ..core.actions import Choice
from ..core.workers.job import ClusterFault, Job
from ..driver.dispatcher import Dispatcher
from ..driver.job_data.answers import Answer, Answers
from ..driver.job_data.preparation import JobData

log = logging.getLogger("distorch")

INTERRUPT_SECONDS = 0.02  # between two checks for an interrupt while ComfyUI waits for a job

Body = tuple[dict[str, torch.Tensor], dict[str, str]]  # tensors and metadata


class Replay:
    """The forward_cache.Handler of one prompt. Without a job, it only lets the prompt's requests be cancelled."""

    def __init__(
        self, dispatcher: Dispatcher, data: JobData | None, gpu: str = "", difference: str = "", may_fail: bool = True
    ) -> None:
        """gpu is that of a prompt whose loaders were replaced, and difference follows its name in a line.

        may_fail is False if ComfyUI's own models cannot take over, so that the requests wait for a lost PC.
        """
        self.job = data.job if data else None
        self.gpu = gpu
        self.waited_seconds = 0.0  # for answers that had not arrived
        self.has_hits = False  # in a sampling, as are the next two
        self.has_missed = False
        self.has_wrong_job = False
        self._answers = data.answers if data else Answers()
        self._dispatcher = dispatcher
        self._difference = difference
        self._may_fail = may_fail
        self._lock = threading.Lock()
        self._has_other_class = False
        self._waiting = 0  # threads
        self._waiting_since = 0.0
        self._calls: set[Call] = set()  # of the requests that are on the cluster
        self._loss = ""

    @property
    def is_replaying(self) -> bool:
        return self.job is not None and not self.has_missed

    def install(self) -> None:
        """Makes it answer the running prompt's forwards. The core cancels the other jobs on its GPU."""
        self._dispatcher.effects.forwards = self
        self._dispatcher.post(events.TurnPlaced(self.job, self.gpu, is_delegated=True))
        self._dispatcher.effects.await_freed_gpus()
        forwards_state.forward_cache.handler = self

    def fail(self, reason: str) -> None:
        """Ends the requests that wait for the cluster, and refuses further ones.

        Answers that have arrived stay usable.
        """
        with self._lock:
            self._loss = self._loss or reason
            for call in self._calls:
                call.cancel()

    def run(self, request: Request, send: Send) -> list[torch.Tensor]:
        job = self.job
        is_sampling = request.of.routing.is_sampling
        if job is not None and not self.has_missed and (key := request.identify()):
            found = self._await(job, request, key)
            outputs = self._use(job, request, *found) if found else None
            if outputs is not None:
                return outputs
            self._note_miss(job, request)
        if is_sampling and self._has_other_class and job is not None and not self.gpu:
            request.of.node = job.gpu  # so that the image has one numerics class
        return self._send(request, send)

    def _await(self, job: Job, request: Request, key: str) -> tuple[Answer, Body] | None:
        if found := self._answers.find(key, wire.read):
            return found
        with self.timing_wait():
            request.target.waiting = f"Waiting for {job.gpu}, which samples this prompt ahead"
            try:
                while not self._answers.has_passed(_find_branch(request)) and self.wait_briefly():
                    request.call.check()
                    if found := self._answers.find(key, wire.read):
                        return found
            finally:
                request.target.waiting = ""
        return self._answers.find(key, wire.read)

    def wait_briefly(self) -> bool:
        """Returns False at once if no answer is worth waiting for."""
        decision = self._dispatcher.decide(events.AnswerMissing(self.waited_seconds), INTERRUPT_SECONDS)
        return decision.choice is Choice.WAIT

    @contextlib.contextmanager
    def timing_wait(self) -> Iterator[None]:
        """Counts the time in which at least one thread waits."""
        with self._lock:
            self._waiting_since = self._waiting_since if self._waiting else self._dispatcher.clock()
            self._waiting += 1
        try:
            yield
        finally:
            with self._lock:
                self._waiting -= 1
                self.waited_seconds += 0 if self._waiting else self._dispatcher.clock() - self._waiting_since

    def _use(self, job: Job, request: Request, answer: Answer, body: Body) -> list[torch.Tensor] | None:
        """Returns None if the request's settings forbid the answer's PC or numerics class."""
        tensors, metadata = body
        if request.of.routing.is_sampling:
            numerics = metadata.get("replica_class", "")
            wanted = request.wanted
            usual = next((replica.numerics for replica in replicas.list_replicas(request.target)), None)
            is_other_class = bool(self.gpu) or numerics != usual
            if job.gpu in wanted.get("excludes", ()) or is_other_class and wanted.get("numerics") == "one":
                return None
            self._note_hit(job, request, answer, numerics if is_other_class else None)
        else:
            request.of.outcome.note_place("computed ahead")
        return request.take_answer(tensors, metadata, answer.end - answer.begin)

    def _note_hit(self, job: Job, request: Request, answer: Answer, other_class: str | None) -> None:
        line = f"sampled ahead on {job.gpu}"
        if self.gpu:
            line += self._difference
        elif other_class is not None:
            line += f" (numerics class {other_class}); to repeat it, set run_on to {job.gpu} in the loader"
        request.of.outcome.note_ahead(line, answer.begin, answer.end, not job.purpose.is_awaited)
        self._count_hit(line, other_class is not None)

    def count_whole_sampling(self) -> str:
        """Notes that ComfyUI has used the job's result of a whole sampling. Returns the line that says so."""
        assert self.job is not None
        line = f"sampled {'' if self.job.purpose.is_awaited else 'ahead '}on {self.job.gpu}{self._difference}"
        self._count_hit(line, has_other_class=True)
        return line

    def _count_hit(self, line: str, has_other_class: bool) -> None:
        with self._lock:
            is_first = not self.has_hits
            self.has_hits = True
            self._has_other_class |= has_other_class
        if is_first:
            log.info("distorch: this prompt was %s", line)

    def _note_miss(self, job: Job, request: Request) -> None:
        """A text encoder or VAE may miss only because the child had its result already, so that does not end a job."""
        is_wrong = self._answers.has_passed(_find_branch(request)) or job.is_done and not job.error
        can_leave = bool(self.gpu) and self._may_fail
        if can_leave and not is_wrong and (job.cluster_fault is not ClusterFault.NONE or not job.is_done):
            self.fail(f"{self.gpu} {'failed' if job.is_done else 'did not answer in time'}")
        elif can_leave and request.of.routing.is_sampling:
            decision = self._dispatcher.decide(events.ForwardDiffered(), 0.0)
            if decision.choice is Choice.COMPUTE:
                self.fail(decision.reason)
        if request.of.routing.is_sampling:
            self.abandon(is_wrong)

    def abandon(self, is_wrong: bool) -> None:
        """Stops using the job. is_wrong tells that its child has computed something else."""
        with self._lock:
            is_first = not self.has_missed
            self.has_missed = True
        if is_first:
            self.has_wrong_job = is_wrong
            self._dispatcher.post(events.JobAbandoned(is_wrong))

    def _send(self, request: Request, send: Send) -> list[torch.Tensor]:
        if self.gpu and request.of.routing.is_sampling:
            request.of.outcome.note_place(f"sampled on {self.gpu}{self._difference}")
        with self._lock:
            self._calls.add(request.call)
            if self._loss:
                request.call.cancel()
        try:
            request.call.check()
            return send()
        except ClusterError:
            if self._loss:
                raise ClusterError(self._loss, "unavailable") from None
            raise
        finally:
            with self._lock:
                self._calls.discard(request.call)


def _find_branch(request: Request) -> int | None:
    return request.branch if request.of.routing.is_sampling else None
