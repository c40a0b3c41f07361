# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Waits for the results of the running prompt's job, shows its progress, and gives it up after a miss."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterator

import comfy.model_management
import comfy.utils

from ..cluster import late
from ..cluster.endpoint import state as endpoint_state
from ..scheduler import events
from ..scheduler.actions import Choice
from ..scheduler.workers.job import Job
from ..split_model.forwards.outcome import Outcome
from ..workers.job_data.node_results import JobNode, NodeResults
from ..workers.protocol import previews
from .driver.dispatcher import Dispatcher

log = logging.getLogger("distorch")

INTERRUPT_SECONDS = 0.02  # ComfyUI checks for an interrupt this often while it waits for a job.


class Miss(Exception):
    """Its text says why ComfyUI cannot use its job."""


class Difference(Miss):
    """A node is not the one that its job has run, or has no key."""

    def __init__(self, reason: str, has_other_data: bool = False, is_stale: bool = False) -> None:
        super().__init__(f"its job cannot be used, because of {reason}")
        self.event = events.CallMissed(reason, has_other_data, is_stale)


class JobReader:
    """The base class of OutputAdoption."""

    def __init__(self, dispatcher: Dispatcher, job: Job, results: NodeResults, difference: str) -> None:
        """difference follows the name of the job's GPU in the line about a sampling."""
        self.reason = ""  # Why ComfyUI's own models have taken over. It is empty until a miss.
        self.waited_seconds = 0.0  # For results that had not arrived.
        self.has_hits = False  # ComfyUI has taken a sampling from the job.
        self.has_wrong_job = False  # The worker has computed something else.
        self._dispatcher = dispatcher
        self._job = job
        self._results = results
        self._difference = difference

    @contextlib.contextmanager
    def _missing_on_error(self) -> Iterator[None]:
        try:
            yield
        except Miss as miss:
            self._give_up(miss)
        except comfy.model_management.InterruptProcessingException:
            raise
        except Exception as error:  # It must not fail a prompt that ComfyUI can compute.
            log.exception("distorch: cannot use the result of %s", self._job.gpu)
            self._give_up(Miss(f"the result of {self._job.gpu} cannot be read ({error!r})"))

    def _wait(self, node: str, is_ready: Callable[[], bool], previewed: previews.Callback | None = None) -> None:
        """Shows the job's progress meanwhile. Raises Miss if the job is not worth waiting for.

        previewed is the callback that gets the job's steps.
        """
        if is_ready():
            return
        if previewed is not None:
            self._dispatcher.effects.watch(self._job)
        late.show(f"Waiting for {self._job.gpu}, which samples this prompt ahead")
        shown = 0
        is_first = True
        start = self._dispatcher.clock()
        try:
            while not is_ready() and self._wait_briefly():
                comfy.model_management.throw_exception_if_processing_interrupted()
                done, total = self._results.read_progress(node)
                shown = shown if shown <= done else 0  # A detailer samples once for each face.
                if previewed is not None and not is_first:  # The callback also moves the bar.
                    shown = self._show_preview(node, previewed, shown, total)
                elif shown < done < total:  # The sampler's callback reports the last step.
                    comfy.utils.ProgressBar(total).update_absolute(done)
                    shown = done
                is_first = False
        finally:
            self.waited_seconds += self._dispatcher.clock() - start
            late.show("")
        if not is_ready():
            raise Miss(self._explain_absence())

    def _wait_briefly(self) -> bool:
        """Returns False at once if no result is worth waiting for."""
        decision = self._dispatcher.decide(events.AnswerMissing(self.waited_seconds), INTERRUPT_SECONDS)
        return decision.choice is Choice.WAIT

    def _show_last_step(self, node: str) -> None:
        """Completes the bar of a sampler without a callback. Its step count selects its time in ComfyUI alone."""
        done, total = self._results.read_progress(node)
        if total > 1:  # A job reports one step for a node that has no bar.
            comfy.utils.ProgressBar(total).update_absolute(done)

    def _show_preview(self, node: str, callback: previews.Callback, shown: int, total: int) -> int:
        """Returns the number of steps that the node shows now."""
        data = self._results.take_step(node)
        try:
            return previews.show(callback, data, shown, total) if data else shown
        except comfy.model_management.InterruptProcessingException:
            raise
        except Exception as error:  # The job's result is still usable.
            log.debug("distorch: cannot show a step of %s: %r", self._job.gpu, error)
            return shown

    def _explain_absence(self) -> str:
        job = self._job
        if job.error:
            return f"its job on {job.gpu} ended: {job.error}"
        return f"{job.gpu} {'failed' if job.is_done else 'did not answer in time'}"

    def _give_up(self, miss: Miss) -> None:
        self.reason = str(miss)
        if isinstance(miss, Difference):
            self.has_wrong_job = miss.event.has_other_data
            self._dispatcher.post(miss.event)
        self._dispatcher.post(events.JobAbandoned(self.has_wrong_job))

    def _report_sampling(self, node: str) -> None:
        """Shows where and how long an adopted sampler has computed."""
        try:
            if of_job := self._results.find_node(node):
                self._show_outcome(of_job)
        except Exception:
            log.exception("distorch: cannot show where this prompt was sampled")

    def _show_outcome(self, of_job: JobNode) -> None:
        is_early = not self._job.purpose.is_awaited
        line = f"sampled {'ahead ' if is_early else ''}on {self._job.gpu}{self._difference}"
        if not self.has_hits:
            log.info("distorch: this prompt was %s", line)
        self.has_hits = True
        seconds = (of_job.end or of_job.begin) - of_job.begin
        outcome = Outcome()
        outcome.record({"shares": json.dumps([{"node_name": self._job.gpu, "share": 1.0}])}, seconds)
        outcome.note_job(line, seconds, is_early)
        endpoint_state.cluster.last_image = outcome.finish("", {}, 0)
        log.info("distorch: %s", outcome.describe())
        outcome.show()
