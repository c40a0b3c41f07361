# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Waits for the results of the running prompt's job, shows its progress, and gives it up after a miss."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterator
from typing import Any

import comfy.model_management
import comfy.utils

from ... import late
from ...endpoint import state as endpoint_state
from ...forwards.outcome import Outcome
from ..calls import previews
from ..core import events
from ..core.workers.job import Job
from ..driver.dispatcher import Dispatcher
from ..driver.job_data.node_results import JobNode, NodeResults
from .replay import Replay

log = logging.getLogger("distorch")


class Miss(Exception):
    """Its text says why ComfyUI cannot use its job."""


class Difference(Miss):
    """A call or a node is not the one that its job has made, or has no key."""

    def __init__(self, reason: str, has_other_data: bool = False, is_stale: bool = False) -> None:
        super().__init__(f"its job cannot be used, because of {reason}")
        self.event = events.CallMissed(reason, has_other_data, is_stale)


class JobReader:
    """The base class of OutputAdoption."""

    def __init__(self, dispatcher: Dispatcher, replay: Replay, results: NodeResults, keeps_loaders: bool) -> None:
        assert replay.job is not None
        self.reason = ""  # Why ComfyUI's own models have taken over.
        self._dispatcher = dispatcher
        self._replay = replay
        self._job: Job = replay.job
        self._results = results
        self._keeps_loaders = keeps_loaders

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
        try:
            with self._replay.timing_wait():
                while not is_ready() and self._replay.wait_briefly():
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
            late.show("")
        if not is_ready():
            raise Miss(self._explain_absence())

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
        """With the cluster's loaders, the replay decides by itself whether the job is still of use."""
        if not self._keeps_loaders:
            return
        self.reason = str(miss)
        if isinstance(miss, Difference):
            self._dispatcher.post(miss.event)
        self._replay.abandon(is_wrong=isinstance(miss, Difference) and miss.event.has_other_data)

    def _report_sampling(self, node: str, report: dict[str, Any]) -> None:
        """Shows the lines that the sampler would have shown with the cluster's model."""
        try:
            if of_job := self._results.find_node(node):
                self._show_outcome(of_job, report)
        except Exception:
            log.exception("distorch: cannot show where this prompt was sampled")

    def _show_outcome(self, of_job: JobNode, report: dict[str, Any]) -> None:
        end = of_job.end or of_job.begin
        outcome = Outcome()
        outcome.record({"shares": json.dumps([{"node_name": self._job.gpu, "share": 1.0}])}, end - of_job.begin)
        outcome.note_ahead(self._replay.count_whole_sampling(), of_job.begin, end, not self._job.purpose.is_awaited)
        endpoint_state.cluster.last_image = outcome.finish(report["deployment"], report["workload"], report["steps"])
        for line in (*report["notices"], outcome.describe()):
            log.info("distorch: %s", line)
        late.show("\n".join([*report["notices"], outcome.summarise()]))
