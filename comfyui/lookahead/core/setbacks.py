# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The failures and misses of jobs: their backoff, and the tab's note about the latest one."""

from __future__ import annotations

import dataclasses

from ...prompts import graph
from ...prompts.plan import Plan
from ...sentences import capitalise
from .actions import Outbox, Topic
from .failures import backoff_seconds
from .job import Job

MAX_PAUSED_PROMPTS = 64
MAX_KINDS = 64
MAX_SUSPECTS = 3


@dataclasses.dataclass
class _Backoff:
    failure_count: int = 0  # In a row.
    next_start: float = 0.0


@dataclasses.dataclass
class _Misses:
    count: int = 0  # In a row.
    paused_prompts: int = 0  # ComfyUI computes so many before the next job.


class Setbacks:
    def __init__(self, outbox: Outbox) -> None:
        self.note = ""
        self._outbox = outbox
        self._logged: set[str] = set()  # The notes of this queue.
        self._backoffs: dict[str, _Backoff] = {}  # By GPU.
        self._misses: dict[str, _Misses] = {}  # By Plan.kind.

    def report(self, note: str) -> None:
        """Shows a line in the tab, and logs it once until the queue is empty."""
        self.note = capitalise(note)
        if note not in self._logged:
            self._logged.add(note)
            self._outbox.log(note, Topic.SETBACK)

    def begin_prompt(self) -> None:
        if not self._logged:  # The note is about an earlier queue.
            self.note = ""

    def begin_workflow(self) -> None:
        self._backoffs = {}
        self.note = ""

    def end_prompt(self, plan: Plan) -> None:
        if misses := self._misses.get(plan.kind):
            misses.paused_prompts = max(0, misses.paused_prompts - 1)

    def end_queue(self) -> None:
        self._logged.clear()

    def count_failure(self, now: float, gpu: str, reason: str) -> None:
        backoff = self._backoffs.setdefault(gpu, _Backoff())
        backoff.failure_count += 1
        backoff.next_start = now + backoff_seconds(backoff.failure_count)
        self.report(f"ComfyUI computes a queued prompt itself, because {reason}")

    def forget_gpu(self, gpu: str) -> None:
        self._backoffs.pop(gpu, None)

    def wait_seconds(self, now: float, gpu: str) -> float:
        return max(0.0, self._backoffs[gpu].next_start - now) if gpu in self._backoffs else 0.0

    def count_miss(self, job: Job) -> None:
        self.count_unused(job)
        self.report(f"a prompt was sampled again, because it differed from its job on {job.gpu}: {_name_suspects(job)}")

    def count_unused(self, job: Job) -> None:
        """Pauses a workflow with exponential backoff, counted in prompts. One miss may come from a replaced file."""
        misses = self._misses.pop(job.plan.kind, _Misses())
        self._misses[job.plan.kind] = misses
        misses.count += 1
        misses.paused_prompts = 0 if misses.count == 1 else min(MAX_PAUSED_PROMPTS, 2**misses.count)
        if len(self._misses) > MAX_KINDS:
            del self._misses[next(iter(self._misses))]

    def count_hit(self, job: Job) -> None:
        self._misses.pop(job.plan.kind, None)
        if not job.error:
            self.note = ""

    def is_paused(self, plan: Plan) -> bool:
        return plan.kind in self._misses and self._misses[plan.kind].paused_prompts > 0


def _name_suspects(job: Job) -> str:
    """Only nodes of other packs, and those that read a file, can compute something else at their turn."""
    classes = job.plan.classes
    suspects = [node for node in job.list_nodes() if not classes[node].is_pure and node not in job.plan.moves]
    suspects.sort(key=lambda node: not classes[node].may_change)
    names = " or ".join(graph.describe_node(job.cut.prompt, node) for node in suspects[:MAX_SUSPECTS])
    return f"a file was replaced, or {names or 'a node'} counts, draws random numbers or depends on an earlier prompt"
