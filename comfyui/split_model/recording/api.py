# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares weights, and records calls."""

from __future__ import annotations

import contextlib
import gc
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import torch

from ... import wire
from ..forwards import model_calls
from . import calls, recorder, tensors
from . import state as recording_state
from .graph import Graph, Value, Weight
from .recorder import Backend, DeferringBackend, Recorder
from .refusal import Refused
from .tensors import Remote

WEIGHT_DTYPES = (torch.float32, torch.bfloat16, torch.float16)  # agents convert between these when they load a weight
# The causes of PyTorch's errors, by a part of their text. Without fullgraph, compiled code is recorded uncompiled.
_CAUSES = {
    "Cannot access data pointer": tensors.ADDRESS,
    "access the data pointer": tensors.ADDRESS,
    "its data is not allocated yet": tensors.ADDRESS,
    "torch.compile with fullgraph": "torch.compile with fullgraph=True",
}


def weight(
    file: str, name: str, shape: Sequence[int], dtype: torch.dtype, fetch: Callable[[], torch.Tensor] | None = None
) -> torch.Tensor:
    """Returns a tensor without memory for a tensor in a file of the cluster. It claims to be on the CPU.

    fetch returns the real tensor. With it, Python can read small weights without a forward on the cluster.
    """
    if dtype not in wire.FILE_NAMES:
        raise ValueError(f"weight {name} is declared as {dtype}, which no file has; convert it to float32")
    of = calls.tensor_type(calls.contiguous_layout(shape, dtype), calls.CPU)
    with torch.inference_mode():
        return tensors.wrap(Value(of, Weight(file, name, fetch)), of)


def redeclare(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Returns a tensor in another dtype. For a weight or a view of one, the agent converts it once when loading."""
    if tensor.dtype == dtype or not {dtype, tensor.dtype}.issubset(WEIGHT_DTYPES) or type(tensor) is not Remote:
        return tensor.to(dtype)
    root = tensors.root_of(tensor)
    if type(root.source) is not Weight or calls.NAMED[root.type.layout.dtype] != tensor.dtype:
        return tensor.to(dtype)
    file, name, fetch = root.source
    whole = weight(file, name, root.type.layout.shape, dtype, fetch)
    if tensors.type_of(whole).device == tensor.device and tensor._type.layout == root.type.layout:
        return whole
    return whole.to(tensor.device).as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


def is_remote(tensor: Any) -> bool:
    """Returns whether a tensor's values are on the cluster."""
    return type(tensor) is Remote and not tensors.is_computed(tensor)


def is_recording() -> bool:
    """Returns whether this thread is inside call or trace."""
    return recorder.thread.recorder is not None


def call(backend: Backend, function: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Records a function, has the backend compute its graph, and returns its result with real tensors.

    Tensors that Python keeps beyond the call are computed too, so the backend keeps no state. A
    call inside another call with the same backend, or inside a trace, joins the outer graph.
    """
    outer = recorder.thread.recorder
    if outer is not None and (outer.backend is None or _parent(outer.backend) is _parent(backend)):
        return function(*args, **kwargs)
    if outer is None and (scheduler := model_calls.find_scheduler(_parent(backend))):
        return scheduler(cast(DeferringBackend, backend).defer(function, args, kwargs))
    # The pause lasts until the recorded values are freed, so that no collection has to visit them.
    with recording_state.collector.paused():
        return _record_and_compute(backend, function, args, kwargs)


def _record_and_compute(backend: Backend, function: Callable, args: tuple, kwargs: dict[str, Any]) -> Any:
    with _recording(backend) as active, contextlib.ExitStack() as stack:
        if observe := getattr(backend, "observe", None):
            active.observe = stack.enter_context(observe())
        out, results, (graph, roots) = _record(active, function, args, kwargs)
        active.finish(graph, roots, results)
        # A tensor that is returned twice stays one object. ComfyUI scales a ControlNet's results once for each object.
        real = {id(t): tensors.real_tensor(t) for t in results}
        return tensors.map_tensors(lambda t: real.get(id(t), t), out)


def _parent(backend: Backend) -> Backend:
    """Returns the deployment of a branch, and any other backend itself."""
    return getattr(backend, "parent", backend)


def trace(function: Callable, /, *args: Any, **kwargs: Any) -> Graph:
    """Returns the graph that call would compute. It refuses a function that reads computed values."""
    with _recording(None) as active:
        _, _, (graph, _) = _record(active, function, args, kwargs)
        return graph


@contextlib.contextmanager
def _recording(backend: Backend | None) -> Iterator[Recorder]:
    outer = recorder.thread.recorder
    active = recorder.thread.recorder = Recorder(backend, outer)
    try:
        with torch.inference_mode():
            yield active
    except RuntimeError as e:
        cause = next((cause for text, cause in _CAUSES.items() if text in str(e)), None)
        if cause is None:
            raise
        raise Refused(cause, reversed(list(traceback.walk_tb(e.__traceback__)))) from None
    finally:
        recorder.thread.recorder = outer
        active.abandon()


def _record(
    active: Recorder, function: Callable, args: tuple, kwargs: dict[str, Any]
) -> tuple[Any, list[Remote], tuple[Graph, list[Value]]]:
    """Returns a function's result, the Remotes in it, and the result of Recorder.close."""
    results: list[Remote] = []

    def pin(t: torch.Tensor) -> torch.Tensor:
        t = active.pin(t)
        if type(t) is Remote:
            results.append(t)
        return t

    with recording_state.collector.paused(), getattr(active.backend, "attach", contextlib.nullcontext)(active):
        tensors.map_tensors(lambda t: type(t) is Remote or active.note(t), (args, kwargs))
        out = tensors.map_tensors(pin, active.enter(function, *args, **kwargs))
        active.has_returned.set()
        if active.find_state(results):
            gc.collect(1)  # a Remote in an unreachable cycle would become an output, and change the graph
        return out, results, active.close()


# Python 3.11 and later keep frames in chunks of 16 KiB, and map and unmap one in each call that crosses a chunk's end.
# A model's hot loop often does. This oversized frame gets a chunk of 1 MiB, half of which stays free for its callees.
_record.__code__ = _record.__code__.replace(co_stacksize=1 << 16)


class Collector:
    """Pauses Python's garbage collector while any thread records.

    All objects of a recording then stay in the young generations, which are quick to collect.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pauses = 0
        self._was_enabled = False

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        with self._lock:
            if not self._pauses:
                self._was_enabled = gc.isenabled()
                gc.disable()
            self._pauses += 1
        try:
            yield
        finally:
            with self._lock:
                self._pauses -= 1
                if not self._pauses and self._was_enabled:
                    gc.enable()
