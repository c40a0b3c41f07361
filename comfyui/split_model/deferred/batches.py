# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps several batches in flight. A batch is one call of calc_cond_batch, for a context window or a parallel step.

Each batch passes calc_cond_batch twice. In the rehearsal its model calls are sent and return zeros. In the real pass
they return the answers.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import threading
from collections.abc import Callable
from typing import Any

import comfy.model_management
import comfy.samplers
import torch
from comfy.patcher_extension import CallbacksMP, WrappersMP

from ...comfy_internals.host.provenance import OWN_WRAPPER, is_comfyui_code
from .. import remote
from ..forwards import model_calls, runs
from ..forwards.model_calls import ModelCall
from ..recording.deployment import Deployment
from ..sampling import forms, known_code
from . import arguments, pacing

MIN_BATCHES = 2  # in flight if memory allows, however many forwards each has

Options = dict[str, Any]


@dataclasses.dataclass
class _Batch:
    """The arguments of calc_cond_batch for one batch, and the model calls of its rehearsal."""

    conds: list[Any]
    x: torch.Tensor
    timestep: torch.Tensor
    options: Options
    calls: list[ModelCall] = dataclasses.field(default_factory=list)


class Queue:
    """Independent batches, in order. Their model calls may come from batching's threads."""

    def __init__(self, owner: remote.RemoteModel | Deployment, run: runs.Run):
        self._owner, self.run = owner, run
        self._waiting: collections.deque[_Batch] = collections.deque()
        self._started: collections.deque[_Batch] = collections.deque()
        self._lock = threading.Lock()  # guards the calls of the batch that is in calc_cond_batch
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

    def _list_calls(self) -> list[ModelCall]:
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

    def _calculate(self, calc: Callable, model: Any, batch: _Batch, handle: Callable[[_Batch, ModelCall], Any]) -> Any:
        with model_calls.scheduling(self._owner, functools.partial(handle, batch)):
            return calc(model, batch.conds, batch.x, batch.timestep, batch.options)

    def _rehearse(self, batch: _Batch, call: ModelCall) -> Any:
        zeros = call.rehearse()
        with self._lock:
            batch.calls.append(call)
        return zeros

    def _collect(self, batch: _Batch, call: ModelCall) -> Any:
        """Returns the answer to the identical rehearsed call. Without one, it sends the call now.

        A recorded call always has one, because batching.compute divides equal arguments into equal branches.
        """
        with self._lock:
            sent = next((c for c in batch.calls if arguments.are_identical(call.identity, c.identity)), None)
            if sent is not None:
                batch.calls.remove(sent)
        if sent is None:
            call.send()
        return (sent or call).wait(call.stop)


def begin(state: forms.Forms, model: Any, conds: list[Any], options: Options) -> Queue | None:
    """Returns None if a patch would see a rehearsal's zeros, as EasyCache would."""
    wrappers = options["transformer_options"].get("wrappers") or {}
    outer = wrappers.get(WrappersMP.CALC_COND_BATCH) or {}
    run = find_run(state)
    if run is None or [key for key, listed in outer.items() if listed] != [OWN_WRAPPER]:
        return None
    if state.is_recording:
        return Queue(state.deployment, run) if state.deployment else None
    if known_code.find_in_step(model, conds, options) or _is_patched_outside(model, options, wrappers):
        return None
    return Queue(state.remote, run) if state.remote else None


def find_run(state: forms.Forms) -> runs.Run | None:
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
