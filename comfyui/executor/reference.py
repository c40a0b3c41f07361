# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps ComfyUI's own results of a prompt, so that a check can compare a worker's repeat with them."""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import TYPE_CHECKING, Any

from ..comfy_internals.host import values
from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import first_steps, keys
from ..node_outputs.outputs.replaced_code import ReplacedCode
from ..prompts import graph
from ..prompts.plan import JobPlan
from ..scheduler import events
from ..scheduler.queued import Outputs
from ..scheduler.state import State
from ..scheduler.workers import checks
from ..scheduler.workers.job import Reference, Teams
from ..workers.job_data import answers
from ..workers.processes import repeats
from ..workers.processes.repeats import OwnResult
from ..workers.running.guard import logging_errors
from .running import RunningPrompt

if TYPE_CHECKING:
    from .driver.dispatcher import Dispatcher

# It limits a spot check's reference. A complete one may be as large as a job's results.
MAX_SPOT_CHECK_BYTES = 256 << 20
# A spot check compares these besides the samplers. Other nodes may turn rounding into any difference.
CODERS = ("CLIPTextEncode", "VAEDecode", "VAEDecodeTiled")


class ReferenceRecorder:
    """It follows one prompt that ComfyUI's own models compute. It copies the first steps, and shares the outputs."""

    def __init__(self, dispatcher: Dispatcher, running: RunningPrompt, is_complete: bool, teams: Teams = ()) -> None:
        self._dispatcher = dispatcher
        self._item = running.item
        self._loaded_files = running.loaded_files
        self._is_complete = is_complete
        self._divided = {node for node, _ in teams}  # Their forwards are kept at any size. No other check covers them.
        self._free_bytes = answers.MAX_BYTES if is_complete else MAX_SPOT_CHECK_BYTES
        self._samplings: dict[str, OwnResult] = {}  # By node: its first sampling, without outputs.

    @classmethod
    def begin(
        cls, dispatcher: Dispatcher, running: RunningPrompt, is_shared: bool = False, teams: Teams = ()
    ) -> ReferenceRecorder | None:
        """Returns None if no worker needs this prompt. One with shared steps can serve only for a spot check."""
        item = running.item

        def read(state: State) -> tuple[bool, bool]:
            needs_proof = not is_shared and checks.needs_proof(state, item.plan)
            has_reference = checks.has_reference(state, item.plan, needs_proof, teams)
            return needs_proof, bool(checks.list_gpus(state)) and not has_reference

        needs_proof, is_wanted = dispatcher.query(read)
        is_unchecked = dispatcher.checks.note_workflow(item, teams)
        return cls(dispatcher, running, needs_proof, teams) if is_wanted and (needs_proof or is_unchecked) else None

    def handle(self, node: str, call: Call, run: first_steps.Run = Call.run) -> Any:
        is_divided = node in self._divided
        if call.method != keys.SAMPLING or node in self._samplings or self._free_bytes <= 0 and not is_divided:
            return run(call)
        models = []

        def describe_model(patcher: Any, conditions: list[Any], options: dict[str, Any]) -> None:
            models.append(self._dispatcher.checks.describe_model(patcher, conditions, options))

        value, steps = first_steps.record(call, self._is_complete, describe_model, run)
        with logging_errors():
            if self._reserve(steps) or is_divided:
                self._samplings[node] = OwnResult([], steps, next(iter(models), None))
        return value

    def keep_only_rows(self, node: str, conditions: int, images: int) -> None:
        """Drops a partner's rows from a sampler's forward. They would hide its fault, and exclude a correct GPU."""
        steps = self._samplings[node].first_steps if node in self._samplings else None
        if steps is not None and steps["forward"] is not None:
            steps["forward"] = first_steps.select_rows(steps["forward"], conditions, images)

    def finish(self, computed: Set[str], find_outputs: Callable[[str], Outputs | None], teams: Teams = ()) -> None:
        """Offers the results if all samplers are among computed, the nodes that have run in this prompt.

        For teams, see Reference.
        """
        plan = self._item.plan
        planned = plan.find_job()
        if planned is None or not planned.samplers <= computed:
            return
        adoptable = {node for job in plan.jobs.values() if isinstance(job, JobPlan) for node in job.adoptable}
        results = {}
        for node in filter(adoptable.__contains__, plan.prompt):
            if (outputs := find_outputs(node)) is not None:
                data = [listed if values.is_data(listed) else None for listed in outputs]
                kept: list[Any] = data if self._reserve(data) else [None] * len(data)
                results[node] = self._samplings.get(node, OwnResult([], None))._replace(outputs=kept)
        nodes = frozenset(node for node in results if self._can_compare(node, results))
        if self._is_complete or nodes:
            stamps = self._loaded_files.list_stamps({node: self._item.prompt[node] for node in plan.digests})
            own = repeats.OwnResults(results, ReplacedCode().describe(), stamps)
            self._dispatcher.post(events.ReferenceMade(Reference(self._item, own, nodes, self._is_complete, teams)))

    def _reserve(self, value: Any) -> bool:
        """Returns False if the reference has no space for a value."""
        size = values.count_bytes(value)
        has_space = size <= self._free_bytes
        self._free_bytes -= size if has_space else 0
        return has_space

    def _can_compare(self, node: str, results: dict[str, OwnResult]) -> bool:
        """An encoder or a decoder must get ComfyUI's data."""
        plan = self._item.plan
        if (steps := results[node].first_steps) is not None:
            return steps["forward"] is not None and node in plan.loaders
        links = (link for link in graph.links(plan.prompt[node]).values() if link not in plan.objects)
        has_inputs = all(source in results and results[source].outputs[socket] is not None for source, socket in links)
        return plan.prompt[node]["class_type"] in CODERS and has_inputs and None not in results[node].outputs
