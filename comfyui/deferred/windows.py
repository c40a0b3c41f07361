# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps several context windows of one sampling step in flight.

ComfyUI's handler first runs without a model, which lists the windows. Each window then passes calc_cond_batch twice. In
the rehearsal its model calls are sent and return zeros. In the real pass they return the answers.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import importlib
import inspect
import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

import comfy.model_management
import comfy.samplers
import torch
from comfy.patcher_extension import CallbacksMP, WrappersMP

from .. import cluster, forms, recording, remote
from ..errors import shown
from ..recording import deferral
from ..recording.deployment import Branch, Deployment, RecordedForward
from ..recording.overrides import override_method
from . import arguments, pacing
from .trusted import is_comfyui_code

OWN_WRAPPER = "distorch"  # the key of batching.compute
ARGUMENTS = 6  # of the handler's execute: calc_cond_batch, model, conditions, latent, timestep and options
MIN_WINDOWS = 2  # in flight if memory allows, however many forwards each has

Options = dict[str, Any]


class _HandWrittenCall:
    """The rows of one batch."""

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
    """The graph of some conditions of a window."""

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
class _Window:
    """The arguments of calc_cond_batch for one window, and the model calls of its rehearsal."""

    conds: list[Any]
    x: torch.Tensor
    timestep: torch.Tensor
    options: Options
    calls: list[Any] = dataclasses.field(default_factory=list)


class _Step:
    """The windows of one step. Subclasses intercept the model calls, which may come from batching's threads."""

    def __init__(self, owner: Any, run: remote.Run):
        """owner is the RemoteModel or Deployment."""
        self._owner, self._run = owner, run
        self._waiting: collections.deque[_Window] = collections.deque()
        self._started: collections.deque[_Window] = collections.deque()
        self._calls: list[Any] = []  # of the window that is in calc_cond_batch
        self._lock = threading.Lock()  # guards _calls
        self.later_steps = 0

    def add_window(self, model: Any, conds: list[Any], x: torch.Tensor, timestep: Any, options: Options) -> list[Any]:
        """Stands for calc_cond_batch while the windows are listed. The handler changes its options for each one."""
        copied = {**options, "transformer_options": dict(options["transformer_options"])}
        self._waiting.append(_Window(conds, x, timestep, copied))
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
        return [call for window in self._started for call in window.calls]

    def _send_ahead(self, calc: Callable, model: Any) -> None:
        """Before a sampling's first forward, several windows are announced, because the first is often the smallest."""
        is_held = not self._run.forwards and not self._started
        while self._waiting and self._has_capacity():
            comfy.model_management.throw_exception_if_processing_interrupted()
            self._started.append(window := self._waiting.popleft())
            self._calculate(calc, model, window, self._rehearse)
            self._report_demand(sum(call.forwards for call in window.calls))
            for call in window.calls:
                (call.announce if is_held else call.send)()
        for call in self._list_calls() if is_held else ():
            call.send()

    def _has_capacity(self) -> bool:
        calls = self._list_calls()
        forwards = sum(call.forwards for call in calls) if len(self._started) >= MIN_WINDOWS else 0
        return pacing.has_capacity(self._owner.target, forwards, sum(call.bytes for call in calls))

    def _report_demand(self, forwards_per_window: int) -> None:
        ready = (len(self._started) + len(self._waiting)) * forwards_per_window
        self._run.expect(ready, ready * (1 + self.later_steps), any_class=False)

    def _calculate(self, calc: Callable, model: Any, window: _Window, intercept: Callable) -> Any:
        self._calls, self._owner.intercept = window.calls, intercept
        try:
            return calc(model, window.conds, window.x, window.timestep, window.options)
        finally:
            self._owner.intercept = None

    def _add_call(self, call: Any) -> None:
        with self._lock:
            self._calls.append(call)

    def _take_call(self, is_wanted: Callable[[Any], bool]) -> Any:
        """Removes and returns the first such call of the present window, or returns None."""
        with self._lock:
            call = next(filter(is_wanted, self._calls), None)
            if call is not None:
                self._calls.remove(call)
            return call

    def _rehearse(self, *args: Any) -> Any:
        raise NotImplementedError

    def _collect(self, *args: Any) -> Any:
        raise NotImplementedError


class _HandWrittenStep(_Step):
    """The real pass builds the rows again, and gets an answer only for identical ones."""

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


class _RecordedStep(_Step):
    """The model and its patches run only in the rehearsal. They see the windows once each, and in the usual order."""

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


@functools.cache
def install() -> None:
    """Wraps ComfyUI's handler of context windows, if it has one. Local models pass through."""
    with contextlib.suppress(ModuleNotFoundError):
        handler = importlib.import_module("comfy.context_windows").IndexListContextHandler
        override_method(handler, "execute", lambda: not recording.is_recording(), _execute)


def _execute(original: Callable, handler: Any, *args: Any, **kwargs: Any) -> Any:
    """Replaces IndexListContextHandler.execute."""
    state = forms.of(args[1]) if len(args) == ARGUMENTS and not kwargs else None
    step = state and _is_plain_handler(original, handler, args[0]) and _begin_step(state, args[1], args[-1])
    return _execute_ahead(step, original, handler, *args) if step else original(handler, *args, **kwargs)


@shown
def _execute_ahead(step: _Step, original: Callable, handler: Any, calc: Callable, model: Any, *args: Any) -> Any:
    options = args[-1]
    try:
        with _without_log(original):
            original(handler, step.add_window, model, *args)
        step.later_steps = max(len(options["transformer_options"]["sample_sigmas"]) - 2 - handler._step, 0)
        return original(handler, functools.partial(step.compute, calc), model, *args)
    finally:
        step.cancel()


def _is_plain_handler(execute: Callable, handler: Any, calc: Callable) -> bool:
    """Returns whether only ComfyUI's code would see the handler run twice."""
    if type(handler).__module__ != execute.__module__ or _has_entries(handler.callbacks):
        return False
    members = {**vars(type(handler)), **vars(handler), "execute": execute}.values()
    functions = (calc, handler.context_schedule.func, handler.fuse_method.func, *filter(inspect.isfunction, members))
    return all(map(is_comfyui_code, functions))


def _begin_step(state: forms.Forms, model: Any, options: Options) -> _Step | None:
    """Returns None if a patch would see a rehearsal's zeros, as EasyCache would."""
    wrappers = options["transformer_options"].get("wrappers") or {}
    outer = wrappers.get(WrappersMP.CALC_COND_BATCH) or {}
    if [key for key, listed in outer.items() if listed] != [OWN_WRAPPER]:
        return None
    if state.is_recording:
        deployment: Deployment | None = state.deployment
        return _RecordedStep(deployment, deployment.sampling.run) if deployment and deployment.sampling else None
    if state.remote is None or state.remote.run is None or _is_patched_outside(model, options, wrappers):
        return None
    return _HandWrittenStep(state.remote, state.remote.run)


def _is_patched_outside(model: Any, options: Options, wrappers: dict[str, Any]) -> bool:
    """Returns whether other code runs between calc_cond_batch and a hand-written graph."""
    places = ((comfy.samplers, "_calc_cond_batch"), (model, "apply_model"), (model, "_apply_model"))
    return (
        "model_function_wrapper" in options
        or any(_has_entries(wrappers.get(kind)) for kind in (WrappersMP.APPLY_MODEL, WrappersMP.DIFFUSION_MODEL))
        or _has_entries(model.current_patcher.callbacks.get(CallbacksMP.ON_PREPARE_STATE))
        or not all(is_comfyui_code(getattr(owner, name)) for owner, name in places if hasattr(owner, name))
    )


def _has_entries(nested: Any) -> bool:
    """Returns whether nested dictionaries of wrappers or callbacks contain any."""
    return any(map(_has_entries, nested.values())) if isinstance(nested, dict) else bool(nested)


@contextlib.contextmanager
def _without_log(function: Callable) -> Iterator[None]:
    """Drops what this thread logs from a function's file, so that each window appears once in the log."""
    thread, path = threading.get_ident(), function.__code__.co_filename

    def is_shown(record: logging.LogRecord) -> bool:
        return record.thread != thread or record.pathname != path

    logging.getLogger().addFilter(is_shown)
    try:
        yield
    finally:
        logging.getLogger().removeFilter(is_shown)
