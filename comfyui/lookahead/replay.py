# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Answers the forwards of the running prompt from a job's answers, and sends the others to the cluster."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Iterator
from typing import Protocol

import torch

from .. import wire
from ..client import Call
from ..errors import ClusterError
from ..forwards import replicas
from ..forwards.forward_cache import Send
from ..remote import Request
from .answers import Answer
from .pool import Job

log = logging.getLogger("distorch")

Body = tuple[dict[str, torch.Tensor], dict[str, str]]  # tensors and metadata


class Owner(Protocol):
    def await_answer(self, job: Job) -> bool:
        """Waits briefly for a change of a job. Returns False at once if no answer is worth waiting for."""

    def is_sooner_here(self, job: Job) -> bool:
        """Returns whether ComfyUI's own model needs clearly less time for the running prompt than its job's PC for the rest."""

    def abandon(self, job: Job, is_wrong: bool) -> None:
        """Cancels a job after a miss. is_wrong means that the child has computed something else."""


class Replay:
    """The forward_cache.Handler of one prompt. Without a job, it only lets the prompt's requests be cancelled."""

    def __init__(self, owner: Owner, job: Job | None, machine: str = "", difference: str = "") -> None:
        """machine is the PC of a prompt whose loaders were replaced, and difference follows its name in a line."""
        self.job, self.machine = job, machine
        self.waited_seconds = 0.0  # for answers that had not arrived
        self.has_hits = self.has_missed = self.has_wrong_job = False  # in a sampling
        self._owner, self._difference, self._lock = owner, difference, threading.Lock()
        self._has_other_class = False
        self._waiting, self._waiting_since = 0, 0.0
        self._calls: set[Call] = set()  # of the requests that are on the cluster
        self._loss = ""

    @property
    def is_replaying(self) -> bool:
        return self.job is not None and not self.has_missed

    def fail(self, reason: str) -> None:
        """Ends the requests that wait for the cluster, and refuses further ones. Answers that have arrived stay usable."""
        with self._lock:
            self._loss = self._loss or reason
            for call in self._calls:
                call.cancel()

    def run(self, request: Request, send: Send) -> list[torch.Tensor]:
        job, is_sampling = self.job, request.of.routing.is_sampling
        if job is not None and not self.has_missed and (key := request.identify()):
            found = self._await(job, request, key)
            outputs = self._use(job, request, *found) if found else None
            if outputs is not None:
                return outputs
            self._note_miss(job, request)
        if is_sampling and self._has_other_class and job is not None and not self.machine:
            request.of.node = job.machine  # so that the image has one numerics class
        return self._send(request, send)

    def _await(self, job: Job, request: Request, key: str) -> tuple[Answer, Body] | None:
        if found := job.answers.find(key, wire.read):
            return found
        with self._timing_wait():
            request.target.waiting = f"Waiting for {job.machine}, which samples this prompt ahead"
            try:
                while not job.answers.has_passed(_find_branch(request)) and self._owner.await_answer(job):
                    request.call.check()
                    if found := job.answers.find(key, wire.read):
                        return found
            finally:
                request.target.waiting = ""
        return job.answers.find(key, wire.read)

    @contextlib.contextmanager
    def _timing_wait(self) -> Iterator[None]:
        """Counts the time in which at least one thread waits."""
        with self._lock:
            self._waiting_since = self._waiting_since if self._waiting else time.monotonic()
            self._waiting += 1
        try:
            yield
        finally:
            with self._lock:
                self._waiting -= 1
                self.waited_seconds += 0 if self._waiting else time.monotonic() - self._waiting_since

    def _use(self, job: Job, request: Request, answer: Answer, body: Body) -> list[torch.Tensor] | None:
        """Returns None if the request's settings forbid the answer's PC or numerics class."""
        tensors, metadata = body
        if request.of.routing.is_sampling:
            numerics, wanted = metadata.get("replica_class", ""), request.wanted
            usual = next((replica.numerics for replica in replicas.list_replicas(request.target)), None)
            is_other_class = bool(self.machine) or numerics != usual
            if job.machine in wanted.get("excludes", ()) or is_other_class and wanted.get("numerics") == "one":
                return None
            self._note_hit(job, request, answer, numerics if is_other_class else None)
        else:
            request.of.outcome.note_place("computed ahead")
        return request.take_answer(tensors, metadata, answer.end - answer.begin)

    def _note_hit(self, job: Job, request: Request, answer: Answer, other_class: str | None) -> None:
        line = f"sampled ahead on {job.machine}"
        if self.machine:
            line += self._difference
        elif other_class is not None:
            line += f" (numerics class {other_class}); to repeat it, set run_on to {job.machine} in the loader"
        request.of.outcome.note_ahead(line, answer.begin, answer.end)
        with self._lock:
            is_first, self.has_hits = not self.has_hits, True
            self._has_other_class |= other_class is not None
        if is_first:
            log.info("distorch: this prompt was %s", line)

    def _note_miss(self, job: Job, request: Request) -> None:
        """A text encoder or VAE may miss only because the child had its result already, so that does not end a job."""
        is_wrong = job.answers.has_passed(_find_branch(request)) or job.is_done and not job.error
        if self.machine and not is_wrong and (job.has_cluster_error or not job.is_done):
            self.fail(f"{self.machine} {'failed' if job.is_done else 'did not answer in time'}")
        elif self.machine and request.of.routing.is_sampling and self._owner.is_sooner_here(job):
            self.fail(f"the prompt differs from its job, and {self.machine} is slower than this PC")
        if request.of.routing.is_sampling:
            with self._lock:
                is_first, self.has_missed = not self.has_missed, True
            if is_first:
                self.has_wrong_job = is_wrong
                self._owner.abandon(job, is_wrong)

    def _send(self, request: Request, send: Send) -> list[torch.Tensor]:
        if self.machine and request.of.routing.is_sampling:
            request.of.outcome.note_place(f"sampled on {self.machine}{self._difference}")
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
