# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs a prompt in ComfyUI alone, and then repeats its sampling and decoding on each other GPU."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import comfy.model_management
import execution

from ..cluster.endpoint import state as endpoint_state
from ..errors import ClusterError
from ..executor.driver.dispatcher import Dispatcher
from ..executor.local import Call, Evaluator, Unavailable, run_now
from ..executor.turn import Turn
from ..nodes import loaders, quality_report
from ..prompts import graph
from ..prompts.plan import Mode
from ..scheduler import events, queued
from ..scheduler.gpus import GPU, Household
from ..scheduler.options import Imports
from ..scheduler.placement import routes
from ..scheduler.queued import Inputs, Outputs
from ..scheduler.timing.forecast import forecast_shared_speedup
from ..workers import settings
from ..workers.planning import catalog, files
from . import references, store, workflow_direct
from . import workflow_measures as measures
from .workflow_plan import Repetition, choose_repetition
from .workflow_rendering import Rendering
from .workflow_results import Result, Row
from .workflow_verdict import LOCAL, SHARED

log = logging.getLogger("distorch")

DIRECT_SUFFIX = " direct"  # of a stored revision, because a worker's check says nothing about the agent


class _Rendered(NamedTuple):
    images: list[Any]
    times: measures.Times
    models: dict[str, str]  # the revision of each file
    pcs: list[str]  # that have sampled
    notes: list[str]


def plan_check(prompt: graph.Prompt, outputs: list[str]) -> Repetition:
    """Returns the nodes to repeat. They run in this process, so they may be of packs that a child cannot import."""
    return choose_repetition(prompt, outputs, catalog.Catalog(settings.read().permissions, Imports()))


def read_other_gpus(dispatcher: Dispatcher) -> Household:
    """Raises ClusterError if no other GPU is usable."""
    household = dispatcher.read_household()
    if not household.others:
        raise ClusterError("no other GPU is ready; see the list in the distorch tab")
    return household


class CheckTurn(Turn):
    """A failure of the check never fails the prompt, whose own outputs are complete before anything is repeated."""

    def __init__(self, publish: Callable[[Result], None], *turn: Any) -> None:
        super().__init__(*turn)
        self._publish, self._result = publish, Result(self._item.id, time.time())
        self._active: Rendering | None = None  # None if the check is refused
        self._wanted: set[str] = set()  # the repeated nodes and their sources
        self._cached: dict[str, Outputs] = {}  # outputs of earlier prompts, which ComfyUI may evict during this one

    def prepare(self, must_stay: bool = False) -> graph.Prompt:
        return super().prepare(must_stay=True)

    def begin(self) -> None:
        super().begin()
        try:
            found = plan_check(self._item.prompt, list(self._item.outputs))
            allowed = self._item.extra_data[queued.CHECK_KEY]
            if unknown := [name for name in found.list_unknown_classes() if name not in allowed]:
                raise ClusterError(
                    f"{', '.join(unknown)} may have side effects; "
                    "start the check in the distorch tab to allow a repetition"
                )
        except ClusterError as e:
            self._result.problem = str(e)
            return
        self._active = Rendering(found)
        self._wanted = {
            *found.nodes,
            *(source for node in found.nodes for source, _ in graph.links(found.prompt[node]).values()),
        }
        self._cached = {node: outputs for node in self._wanted if (outputs := self._find_local(node))}
        self._result.models = [found.plan.movable[node].name for node in found.list_model_loaders()]
        self._announce("Running the workflow in ComfyUI alone…")

    async def run_node(self, node: str, call: Call, instance: Any, inputs: Inputs) -> Any:
        if self._active is not None and node in self._wanted:
            call = functools.partial(self._active.run_node, node, call)
        return await super().run_node(node, call, instance, inputs)

    def update_handler(self, node_id: str, value: float, max_value: float, *args: Any, **kwargs: Any) -> None:
        super().update_handler(node_id, value, max_value, *args, **kwargs)
        if self._active is not None:
            self._active.record_step(value, max_value)

    def finish(self) -> None:
        """Repeats the prompt on the other GPUs."""
        if self._active is None:
            return
        self.is_evaluating, last_image = True, endpoint_state.cluster.last_image
        try:
            with endpoint_state.waiter.disabled():
                self._compare_all(self._active)
        except comfy.model_management.InterruptProcessingException:
            self._result.problem = "the check was cancelled"
        except Exception as e:
            self._result.problem = _log_failure(LOCAL, e)
        finally:
            # The sidebar describes only ordinary prompts.
            self.is_evaluating, endpoint_state.cluster.last_image = False, last_image

    def end(self) -> None:
        if not self._result.rows and not self._result.problem:
            self._result.problem = "the workflow failed or was cancelled in ComfyUI alone; make it run first"
        self._active, self._cached = None, {}  # ComfyUI's progress registry keeps this object until the next prompt
        self._announce("")
        super().end()

    def _announce(self, activity: str) -> None:
        self._result.activity = activity
        self._publish(self._result)

    def _make_call(self, node: str) -> Call:
        return functools.partial(execution.get_output_data, self._item.id, node)

    def _find_input(self, own: Rendering, repeated: frozenset[str], node: str) -> Outputs | None:
        """Returns a node's outputs with ComfyUI's models, or None for a repeated node.

        An evicted pure node runs again.
        """
        found = own.repetition

        def find(other: str) -> Outputs | None:
            outputs = own.outputs.get(other) or self._cached.get(other) or self._find_local(other)
            if outputs is None and not found.plan.classes[other].is_pure and other not in found.plan.movable:
                raise Unavailable(
                    f"{graph.describe_node(found.prompt, other)} would have to run again; "
                    "free ComfyUI's node cache, and check again"
                )
            return outputs

        def keep(other: str, _: Inputs, outputs: Outputs) -> None:
            self._cached[other] = outputs

        return (
            None
            if node in repeated
            else run_now(Evaluator(found.prompt, {}, self._make_call(node), find, keep).evaluate(node))
        )

    def _compare_all(self, own: Rendering) -> None:
        found = own.repetition
        household = read_other_gpus(self._dispatcher)
        sampled = found.nodes & found.plan.sampled
        if not sampled.isdisjoint(self._cached):  # a cached sampler has no time, and another PC may have computed it
            own.outputs = {node: outputs for node, outputs in own.outputs.items() if node not in sampled}
        images, times = own.complete(found.prompt, self._make_call, functools.partial(self._find_input, own, sampled))
        if not _is_finite(images):
            raise ClusterError("ComfyUI's own image has NaN or infinite values; check with another workflow")
        frames, rows = quality_report.to_frames(images), self._result.rows
        rows.append(Row(LOCAL, times, frames=quality_report.save_frames(frames)))
        for gpu in household.usable:
            self._announce(f"Repeating it on {gpu.name}, which may first copy the models…")
            rows.append(self._compare(own, frames, times, found.place(Mode.OTHER_PCS, gpu.excludes), gpu))
        slowdowns = [row.times.sampling / times.sampling for row in rows[1:] if row.times]
        if (
            len(slowdowns) == len(household.usable)
            and forecast_shared_speedup(found.plan.forwards_per_step, slowdowns) >= routes.MIN_SHARED_SPEEDUP
        ):
            self._announce("Repeating it on all GPUs together…")
            try:
                rows.append(
                    shared := self._compare(
                        own, frames, times, found.place(Mode.SHARED, household.shared_excludes), None
                    )
                )
            finally:
                with contextlib.suppress(ClusterError):  # an agent would otherwise keep a second copy on ComfyUI's GPU
                    endpoint_state.cluster.free({"unload_models": True})
            helpers = household.helper_names
            # An answer names only the first GPU of a PC's group, so a second GPU of this PC may have helped unnamed.
            if shared.pcs and helpers.isdisjoint(shared.pcs) and not any(gpu.is_local for gpu in household.usable):
                shared.notes.append("No other GPU took part.")
            self._result.offers_sharing = measures.has_shared_gain(times, shared.times, shared.pcs, helpers)

    def _render(self, own: Rendering, prompt: graph.Prompt, gpu: GPU | None) -> _Rendered:
        """Renders on that GPU's worker, or else as a split model with the loaders in prompt."""
        found = own.repetition
        job = self._dispatcher.query(lambda state: state.find_job(found.plan, gpu.name)) if gpu else None
        is_in_job = job is None or job.runs(found.image[0])  # A decoder that stays in ComfyUI is not.
        data = self._chooser.request_direct_job(gpu if is_in_job else None, found.image)
        if self._chooser.is_cancelled:
            raise comfy.model_management.InterruptProcessingException
        names = {node: found.plan.movable[node].name for node in found.list_model_loaders()}
        if data is not None:
            models = {name: references.identify_file(name).revision + DIRECT_SUFFIX for name in names.values()}
            return _Rendered(*workflow_direct.read_result(found, data), models, [data.job.gpu], [])
        place = gpu.name if gpu else ""
        rendering = self._active = Rendering(found, place)
        self._dispatcher.post(events.TurnPlaced(None, place, is_delegated=True))
        self._dispatcher.effects.await_freed_gpus()
        with endpoint_state.waiter.watching(self._dispatcher.explain_gpu_loss):
            revisions = loaders.read_revisions(prompt)
            files.check_copies(prompt)
            images, times = rendering.complete(
                prompt, self._make_call, functools.partial(self._find_input, own, found.nodes)
            )
        models = {name: revisions[node] for node, name in names.items()}
        return _Rendered(images, times, models, rendering.list_sampling_pcs(), _list_notes(rendering))

    def _compare(
        self,
        own: Rendering,
        reference: quality_report.Frames,
        own_times: measures.Times,
        prompt: graph.Prompt,
        gpu: GPU | None,
    ) -> Row:
        """Renders on one GPU, or on all if gpu is None."""
        name = gpu.name if gpu else SHARED
        try:
            images, times, models, pcs, notes = self._render(own, prompt, gpu)
            if not _is_finite(images):
                _store_outcome(gpu, models, None)
                raise ClusterError("its image has NaN or infinite values; save a report, and file a bug")
            frames = quality_report.to_frames(images)
            if [frame.shape for frame in frames] != [frame.shape for frame in reference]:
                raise ClusterError("its images differ in size or number; check with a workflow that gives one size")
        except comfy.model_management.InterruptProcessingException:
            raise
        except Exception as e:
            return Row(name, problem=_log_failure(name, e))
        difference = measures.measure_difference(reference, frames)
        # Rounding alone can change an image clearly, so that proves nothing.
        if difference.visibility != measures.CLEARLY_VISIBLE:
            _store_outcome(gpu, models, difference.error)
        return Row(
            name,
            times,
            speed=measures.describe_speed(own_times, times),
            pcs=pcs,
            notes=notes,
            **difference._asdict(),
            frames=quality_report.save_frames(frames),
            differences=quality_report.save_frames(
                quality_report.subtract_frames(reference, frames, measures.DIFFERENCE_GAIN)
            ),
        )


def _is_finite(images: list[Any]) -> bool:
    return all(batch.isfinite().all() for batch in images)


def _list_notes(rendering: Rendering) -> list[str]:
    found = rendering.repetition
    notes = [
        f"{found.prompt[node]['class_type']} ran in ComfyUI, so it is not checked."
        for node in rendering.list_local_nodes()
    ]
    return notes + [
        f"The loader's {setting} is not applied."
        for node, move in found.plan.movable.items()
        if node in found.nodes
        for setting in move.dropped
    ]


def _store_outcome(gpu: GPU | None, models: dict[str, str], error: float | None) -> None:
    """models has the revision of each file. An error of None means a non-finite image, which excludes the GPU."""
    if gpu is not None:
        for model, revision in models.items():
            store.open_store().record(
                store.Outcome(gpu.identity, model, revision, "workflow", error is not None, error, time.time())
            )


def _log_failure(name: str, error: Exception) -> str:
    """Returns the text for the dialog."""
    text = str(error) or type(error).__name__
    log.warning(
        "distorch: Check with my workflow has no result for %s: %s",
        name,
        text,
        exc_info=not isinstance(error, (ClusterError, RuntimeError, Unavailable)),
    )
    return text
