# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Follows the forwards that a node sends to an agent. ComfyUI replays them if that node has no result."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

from ...prompts import graph
from ...remote import Request
from ..protocol import messages
from .result_parts import Report

log = logging.getLogger("distorch")

Compute = Callable[[], Awaitable[Any]]  # It is ComfyUI's get_output_data for one node.


class MustStay(Exception):
    """A node must run in ComfyUI. The text completes a sentence that begins with that node."""


class ForwardWatch:
    """The thread that executes nodes uses it. Any thread may call note_forward."""

    def __init__(self, report: Report) -> None:
        self.last_request: Request | None = None  # Of the running node. That of a sampling takes precedence.
        self._report = report
        self._replaces_answers = False  # ComfyUI needs no answers to the running node's encodings and decodings.
        self._replayed_job = 0  # The id of the latest job that has needed a replay.

    def note_forward(self, request: Request) -> bool:
        """Returns whether ComfyUI gets the result of the forward's node instead of its answer."""
        is_sampling = request.of.routing.is_sampling
        if self.last_request is None or is_sampling:
            self.last_request = request
        return self._replaces_answers and not is_sampling

    async def run_node(
        self,
        job: messages.JobRequest,
        node: str,
        record: Callable[[Compute], Awaitable[Any]],
        compute: Compute,
        has_result: Callable[[], bool],
    ) -> Any:
        """Returns the result of compute, which runs once even if record fails. record runs it and sends its result."""
        returned: list[Any] = []
        has_begun = False

        async def compute_once() -> Any:
            nonlocal has_begun
            has_begun = True
            returned.append(await compute())
            return returned[0]

        is_replayed = job["expects_replay"] or self._replayed_job == job["id"]
        self._replaces_answers = not is_replayed and node in job["sampled"] and node in (job["adoptable"] or ())
        self.last_request = None
        try:
            await record(compute_once)
            if self.last_request is not None and not has_result():
                raise MustStay("calls a model, and has no result that ComfyUI can take")
        except Exception as error:
            if has_begun and not returned:
                raise
            log.debug("distorch: node %s has no result", node, exc_info=True)
            self._require_replay(job, node, error)
        finally:
            self._replaces_answers = False
            self.last_request = None
        return returned[0] if returned else await compute()

    def _require_replay(self, job: messages.JobRequest, node: str, error: Exception) -> None:
        if job["expects_replay"] or self._replayed_job == job["id"]:
            return
        self._replayed_job = job["id"]
        name = graph.describe_node(job["original"], node) if node in job["original"] else "a node"
        cause = error if isinstance(error, MustStay) else f"cannot be compared with ComfyUI's ({type(error).__name__})"
        self._report({"type": "replay", "id": job["id"], "reason": f"{name}, which {cause}"}, b"")

    def describe_sampling(self) -> dict[str, Any]:
        """Returns the facts for the line below the running node."""
        request = self.last_request
        if request is None:
            return {"deployment": "", "workload": {}, "steps": 0, "notices": []}
        return {
            "deployment": request.target.part,
            "workload": dict(request.target.needed),
            "steps": int(request.of.headers.get("Distorch-Steps", 0)),
            "notices": list(request.of.notices),
        }
