# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps several batches in flight. A batch is one call of calc_cond_batch, for a context window or a parallel step.

Each batch passes calc_cond_batch twice. In the rehearsal its model calls are sent and return zeros. In the real pass
they return the answers.
"""

from __future__ import annotations

import collections
import dataclasses
import threading
from collections.abc import Callable
from typing import Any

import comfy.model_management
import comfy.samplers
import torch
from comfy.patcher_extension import CallbacksMP, WrappersMP

from .. import cluster, remote
from ..recording import deferral
from ..recording.deployment import Branch, Deployment, RecordedForward
from ..sampling import forms, known_code
from ..sampling.known_code import OWN_WRAPPER, is_comfyui_code
from . import arguments, pacing

MIN_BATCHES = 2  # in flight if memory allows, however many forwards each has

Options = dict[str, Any]


class _HandWrittenCall:
    """The rows of one model call."""

    def __init__(self, model: remote.RemoteModel, rows: list[remote.Row], loras: list, run: remote.Run):
        self._model, self._rows, self._loras, self._run = model, rows, loras, run
        self._forwards: list[Any] = []
        self._futures: list[Any] = []
        self.forwards = len(rows)
        self.bytes = sum(2 * t.nbytes for row in rows for t in row.step.values())

    def announce(self) -> None:
        self._run.least = cluster.grown(*(self._model.need(row, self._run.least) for row in self._rows))

    def send(self) -> None:
        self._forwards, self._futures = self._model.start(self._rows, self._loras, self._run)

    def cancel(self) -> None:
        for forward in self._forwards:
            forward.call.cancel()

    def make_zeros(self) -> list[list[torch.Tensor]]:
        """A single latent's answer may have fewer channels than its input, so one channel is left to broadcast."""
        latents = [[t for name, t in row.step.items() if name.partition(".")[0] == "x"] for row in self._rows]
        return [[torch.zeros_like(t if len(parts) > 1 else t[:, :1]) for t in parts] for parts in latents]

    def matches(self, rows: list[remote.Row]) -> bool:
        def describe(row: remote.Row) -> tuple:
            return row.cond, row.index, row.dims, row.step, row.conditions

        return arguments.are_identical(list(map(describe, rows)), list(map(describe, self._rows)))

    def wait(self) -> list[list[torch.Tensor]]:
        return remote.gather(self._forwards, self._futures, self._model.interrupts.stop)


class _RecordedCall:
    """The graph of some conditions of a batch."""

    def __init__(self, branch: Branch, recorded: deferral.Recorded):
        self._branch, self._recorded = branch, recorded
        self._forward: RecordedForward | None = None
        self.key, self.forwards, self.bytes = branch.key, 1, recorded.bytes

    def announce(self) -> None:
        if self._recorded.graph is not None:
            self._branch.parent.start_with(self._recorded.graph)
            self._branch.parent.target.remember(self._recorded.graph)

    def send(self) -> None:
        if self._recorded.graph is not None:
            self._forward = self._branch.send(self._recorded.graph)

    def cancel(self) -> None:
        if self._forward is not None:
            self._forward.call.cancel()

    def wait(self, branch: Branch) -> Any:
        """branch is that of the waiting thread."""
        return self._recorded.result(branch.wait(self._forward) if self._forward else ())


@dataclasses.dataclass
class _Batch:
    """The arguments of calc_cond_batch for one batch, and the model calls of its rehearsal."""

    conds: list[Any]
    x: torch.Tensor
    timestep: torch.Tensor
    options: Options
    calls: list[Any] = dataclasses.field(default_factory=list)


class Queue:
    """Independent batches, in order. Subclasses intercept the model calls, which may come from batching's threads."""

    def __init__(self, owner: remote.RemoteModel | Deployment, run: remote.Run):
        self._owner, self.run = owner, run
        self._waiting: collections.deque[_Batch] = collections.deque()
        self._started: collections.deque[_Batch] = collections.deque()
        self._calls: list[Any] = []  # of the batch that is in calc_cond_batch
        self._lock = threading.Lock()  # guards _calls
        self.report_demand: Callable[[int], None] = lambda forwards: None  # gets the number of uncollected forwards

    def add(self, model: Any, conds: list[Any], x: torch.Tensor, timestep: Any, options: Options) -> list[Any]:
        """Stands for calc_cond_batch while the batches are listed. A context handler changes the options for each."""
        copied = {**options, "transformer_options": dict(options["transformer_options"])}
        self._waiting.append(_Batch(conds, x, timestep, copied))
        return [torch.zeros_like(x)] * len(conds)

    def compute(self, calc: Callable, model: Any, conds: list[Any], x: Any, timestep: Any, options: Options) -> Any:
        """Stands for calc_cond_batch in the real pass."""
        self._send_ahead(calc, model)
        if not self._started or not arguments.are_identical(self._started[0].x, x):
            self.cancel()
            return calc(model, conds, x, timestep, options)
        result = self._calculate(calc, model, self._started[0], self._collect)
        for unused in self._started.popleft().calls:
            unused.cancel()
        return result

    def cancel(self) -> None:
        for call in self._list_calls():
            call.cancel()
        self._started.clear()
        self._waiting.clear()

    def _list_calls(self) -> list[Any]:
        return [call for batch in self._started for call in batch.calls]

    def _send_ahead(self, calc: Callable, model: Any) -> None:
        """Before a sampling's first forward, several batches are announced, because the first is often the smallest."""
        is_held = not self.run.forwards and not self._started
        while self._waiting and self._has_capacity():
            comfy.model_management.throw_exception_if_processing_interrupted()
            self._started.append(batch := self._waiting.popleft())
            self._calculate(calc, model, batch, self._rehearse)
            self.report_demand((len(self._started) + len(self._waiting)) * sum(call.forwards for call in batch.calls))
            for call in batch.calls:
                (call.announce if is_held else call.send)()
        for call in self._list_calls() if is_held else ():
            call.send()

    def _has_capacity(self) -> bool:
        calls = self._list_calls()
        forwards = sum(call.forwards for call in calls) if len(self._started) >= MIN_BATCHES else 0
        return pacing.has_capacity(self._owner.target, forwards, sum(call.bytes for call in calls))

    def _calculate(self, calc: Callable, model: Any, batch: _Batch, intercept: Callable) -> Any:
        self._calls, self._owner.intercept = batch.calls, intercept
        try:
            return calc(model, batch.conds, batch.x, batch.timestep, batch.options)
        finally:
            self._owner.intercept = None

    def _add_call(self, call: Any) -> None:
        with self._lock:
            self._calls.append(call)

    def _take_call(self, is_wanted: Callable[[Any], bool]) -> Any:
        """Removes and returns the first such call of the present batch, or returns None."""
        with self._lock:
            call = next(filter(is_wanted, self._calls), None)
            if call is not None:
                self._calls.remove(call)
            return call

    def _rehearse(self, *args: Any) -> Any:
        raise NotImplementedError

    def _collect(self, *args: Any) -> Any:
        raise NotImplementedError


class _HandWrittenQueue(Queue):
    """The real pass builds the rows again, and gets an answer only for identical ones."""

    _owner: remote.RemoteModel

    def _rehearse(self, *args: Any) -> Any:
        call = _HandWrittenCall(self._owner, *args)
        self._add_call(call)
        return call.make_zeros()

    def _collect(self, *args: Any) -> Any:
        call = self._take_call(lambda call: call.matches(args[0]))
        if call is None:
            call = _HandWrittenCall(self._owner, *args)
            call.send()
        return call.wait()


class _RecordedQueue(Queue):
    """The model and its patches run only in the rehearsal. They see the batches once each, and in the usual order."""

    def _rehearse(self, *args: Any) -> Any:
        branch, function, positional, keywords = args
        recorded = deferral.record(branch, function, *positional, **keywords)
        self._add_call(_RecordedCall(branch, recorded))
        return recorded.make_zeros()

    def _collect(self, *args: Any) -> Any:
        branch: Branch = args[0]
        call = self._take_call(lambda call: call.key == branch.key)
        assert call is not None, "batching.compute divides equal arguments into equal calls"
        return call.wait(branch)


def begin(state: forms.Forms, model: Any, conds: list[Any], options: Options) -> Queue | None:
    """Returns None if a patch would see a rehearsal's zeros, as EasyCache would."""
    wrappers = options["transformer_options"].get("wrappers") or {}
    outer = wrappers.get(WrappersMP.CALC_COND_BATCH) or {}
    run = find_run(state)
    if run is None or [key for key, listed in outer.items() if listed] != [OWN_WRAPPER]:
        return None
    if state.is_recording:
        return _RecordedQueue(state.deployment, run) if state.deployment else None
    if known_code.find_in_step(model, conds, options) or _is_patched_outside(model, options, wrappers):
        return None
    return _HandWrittenQueue(state.remote, run) if state.remote else None


def find_run(state: forms.Forms) -> remote.Run | None:
    """Returns the run of a model's sampling, or None outside a sampling."""
    owner = (state.deployment and state.deployment.sampling) if state.is_recording else state.remote
    return owner.run if owner else None


def _is_patched_outside(model: Any, options: Options, wrappers: dict[str, Any]) -> bool:
    """Returns whether other code runs between calc_cond_batch and a hand-written graph."""
    places = ((comfy.samplers, "_calc_cond_batch"), (model, "apply_model"), (model, "_apply_model"))
    return (
        "model_function_wrapper" in options
        or any(has_entries(wrappers.get(kind)) for kind in (WrappersMP.APPLY_MODEL, WrappersMP.DIFFUSION_MODEL))
        or has_entries(model.current_patcher.callbacks.get(CallbacksMP.ON_PREPARE_STATE))
        or not all(is_comfyui_code(getattr(owner, name)) for owner, name in places)
    )


def has_entries(nested: Any) -> bool:
    """Returns whether nested dictionaries of wrappers or callbacks contain any."""
    return any(map(has_entries, nested.values())) if isinstance(nested, dict) else bool(nested)
