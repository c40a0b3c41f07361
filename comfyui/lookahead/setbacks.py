# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The failures and misses of jobs: their backoff, and the sidebar's note about the latest one."""

from __future__ import annotations

import dataclasses
import logging

from ..prompts import graph
from ..prompts.plan import Plan
from .pool import Job, backoff_seconds

log = logging.getLogger("distorch")

MAX_PAUSED_PROMPTS = 64
MAX_KINDS = 64
MAX_SUSPECTS = 3


@dataclasses.dataclass
class _Misses:
    count: int = 0  # in a row
    paused_prompts: int = 0  # that ComfyUI computes before the next job


class Setbacks:
    def __init__(self) -> None:
        self.note = ""
        self._logged: set[str] = set()  # in this queue
        self._failures: dict[str, tuple[int, float]] = {}  # by PC: how many in a row, and when to try again
        self._misses: dict[str, _Misses] = {}  # by Plan.kind

    def report(self, note: str) -> None:
        """Shows a line in the sidebar, and logs it once until the queue is empty."""
        self.note = note[0].upper() + note[1:]
        if note not in self._logged:
            self._logged.add(note)
            log.info("distorch: %s", note)

    def begin_prompt(self) -> None:
        if not self._logged:  # the note is about an earlier queue
            self.note = ""

    def begin_workflow(self) -> None:
        self._failures, self.note = {}, ""

    def end_prompt(self, plan: Plan) -> None:
        if misses := self._misses.get(plan.kind):
            misses.paused_prompts = max(0, misses.paused_prompts - 1)

    def end_queue(self) -> None:
        self._logged.clear()

    def count_failure(self, now: float, job: Job, outcome: str) -> None:
        count = self._failures.get(job.machine, (0, 0.0))[0] + 1
        self._failures[job.machine] = count, now + backoff_seconds(count)
        self.report(f"ComfyUI computes a queued prompt itself, because its job on {job.machine} {outcome}")

    def forget_machine(self, machine: str) -> None:
        self._failures.pop(machine, None)

    def wait_seconds(self, now: float, machine: str) -> float:
        return max(0.0, self._failures.get(machine, (0, now))[1] - now)

    def count_miss(self, job: Job) -> None:
        self.count_unused(job)
        self.report(f"a prompt was sampled again, because it differed from its job on {job.machine}: {_name_suspects(job)}")

    def count_unused(self, job: Job) -> None:
        """Pauses a workflow with exponential backoff, counted in prompts. One miss may come from a replaced file."""
        misses = self._misses[job.plan.kind] = self._misses.pop(job.plan.kind, _Misses())
        misses.count += 1
        misses.paused_prompts = 0 if misses.count == 1 else min(MAX_PAUSED_PROMPTS, 2**misses.count)
        if len(self._misses) > MAX_KINDS:
            del self._misses[next(iter(self._misses))]

    def count_hit(self, job: Job) -> None:
        self._misses.pop(job.plan.kind, None)
        self.note = self.note if job.error else ""

    def is_paused(self, plan: Plan) -> bool:
        return plan.kind in self._misses and self._misses[plan.kind].paused_prompts > 0


def _name_suspects(job: Job) -> str:
    """Only nodes of other packs, and those that read a file, can compute something else at their turn."""
    classes = job.plan.classes
    found = [node for node in job.list_nodes() if not classes[node].is_pure and node not in job.plan.moves]
    found.sort(key=lambda node: not classes[node].may_change)
    names = " or ".join(graph.describe_node(job.cut.prompt, node) for node in found[:MAX_SUSPECTS])
    return f"a file was replaced, or {names or 'a node'} counts, draws random numbers or depends on an earlier prompt"
