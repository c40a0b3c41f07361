# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends the steps of a sampling for ComfyUI's previews, once ComfyUI has begun to wait for that job."""

from __future__ import annotations

import concurrent.futures
import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ...node_outputs.calls import results
from ..protocol import messages, previews


class StepSender:
    """It sends in the background, and skips a step while the previous one is on its way over a slow network."""

    def __init__(self, report: Callable[[messages.AboutJob, bytes], None]) -> None:
        self.watched_job = 0  # The id from the latest messages.Watch. The thread that reads messages sets it.
        self._report = report
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "distorch-steps")

    @contextlib.contextmanager
    def sending(self, job_id: int, node: str) -> Iterator[results.OnStep]:
        """Surrounds a call. No step is sent afterwards, because ComfyUI refuses a guest's reports about ended jobs."""
        message = messages.Step(type="step", id=job_id, node=node)
        latest: concurrent.futures.Future[None] | None = None

        def send(step: Sequence[Any]) -> None:
            nonlocal latest
            if self.watched_job == job_id and (latest is None or latest.done()):
                latest = self._thread.submit(self._report, message, previews.encode(step))

        try:
            yield send
        finally:
            if latest is not None:
                latest.result()
