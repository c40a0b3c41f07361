# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab's note about the latest setback."""

from __future__ import annotations

from ..prompts import graph
from ..sentences import capitalise
from .actions import Outbox, Topic
from .reasons import Reason
from .workers.job import Job

MAX_SUSPECTS = 3


class Notes:
    def __init__(self, outbox: Outbox) -> None:
        self.latest = ""
        self._outbox = outbox
        self._logged: set[str] = set()  # The notes of this queue.

    def report(self, note: str, topic: Topic = Topic.SETBACK) -> None:
        """Shows a line in the tab, and logs it once until the queue is empty."""
        self.latest = capitalise(note)
        if note not in self._logged:
            self._logged.add(note)
            self._outbox.log(note, topic)

    def begin_prompt(self) -> None:
        if not self._logged:  # The note is about an earlier queue.
            self.latest = ""

    def clear(self) -> None:
        self.latest = ""

    def end_queue(self) -> None:
        self._logged.clear()

    def report_miss(self, job: Job, reason: str) -> None:
        """reason completes "because of". It is empty if the difference is unknown."""
        suspects = _name_suspects(job)
        if not reason:
            self.report(Reason.MISSED_BY_SUSPECT(gpu=job.gpu, nodes=suspects or "a node"))
        elif suspects and not job.has_unknown_work:  # The cause would name only one of ComfyUI's own nodes.
            self.report(Reason.MISSED_BY_CAUSE_AND_SUSPECT(cause=reason, nodes=suspects))
        else:
            self.report(Reason.MISSED_BY_CAUSE(cause=reason))


def _name_suspects(job: Job) -> str:
    """Only nodes of other packs, and those that read a file, can compute something else at their turn."""
    classes = job.plan.classes
    suspects = [
        node for node in job.list_nodes() if not classes[node].is_pure and node not in job.own_plan.users_loaders
    ]
    suspects.sort(key=lambda node: not classes[node].may_change)
    return " or ".join(graph.describe_node(job.cut.prompt, node) for node in suspects[:MAX_SUSPECTS])
