# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps ComfyUI's own results of a prompt, so that a guest with another version can prove itself by repeating it."""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import TYPE_CHECKING, Any

from ...forwards.call_cache import Call
from ...prompts.plan import WorkerKind
from ..calls import first_steps, keys
from ..core import events
from ..core.queued import Outputs, Queued
from ..core.workers import version_jobs
from ..driver.processes import version_repeats

if TYPE_CHECKING:
    from ..driver.dispatcher import Dispatcher


class ReferenceRecorder:
    """It follows one prompt that ComfyUI computes alone."""

    def __init__(self, dispatcher: Dispatcher, item: Queued) -> None:
        self._dispatcher = dispatcher
        self._item = item
        self._first_steps: dict[str, first_steps.FirstSteps] = {}  # By node.

    @classmethod
    def begin(cls, dispatcher: Dispatcher, item: Queued) -> ReferenceRecorder | None:
        """Returns None if no guest needs this prompt."""
        is_wanted = dispatcher.query(lambda state: version_jobs.wants_reference(state, item.plan))
        return cls(dispatcher, item) if is_wanted else None

    def handle(self, node: str, call: Call) -> Any:
        if call.method != keys.SAMPLING or node in self._first_steps:
            return call.run()
        value, self._first_steps[node] = first_steps.record(call)
        return value

    def finish(self, computed: Set[str], find_outputs: Callable[[str], Outputs | None]) -> None:
        """Offers the results if all samplers are among computed, the nodes that have run in this prompt."""
        planned = self._item.plan.find_job(WorkerKind.CONSENTING)
        if planned is None or not planned.samplers <= computed:
            return
        results = {
            node: version_repeats.describe_own(outputs, self._first_steps.get(node))
            for node in planned.adoptable
            if (outputs := find_outputs(node)) is not None
        }
        self._dispatcher.post(events.ReferenceMade(self._item, results))
