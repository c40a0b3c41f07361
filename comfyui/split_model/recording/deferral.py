# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records a call now, so that its graph can be computed while later calls are recorded."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from ..forwards.model_calls import ModelCall
from . import api, calls, tensors
from .calls import Layout
from .graph import Graph, Value
from .recorder import Backend, Recorder
from .tensors import Remote

if TYPE_CHECKING:
    from .deployment import Branch, RecordedForward


class _Slot(NamedTuple):
    """The place of a returned tensor in the outputs of a graph."""

    output: int
    layout: Layout


class Recorded:
    """A recorded call. It has no tensor that waits for values: result builds new ones from the graph's outputs."""

    def __init__(self, graph: Graph, template: Any, slots: dict[int, _Slot], devices: list[torch.device]):
        """template is the call's result with markers in the place of tensors. slots is keyed by a marker's id."""
        self.graph: Graph | None = graph  # None if the call has been computed
        self._template, self._slots, self._devices = template, slots, devices

    @property
    def bytes(self) -> int:
        """The size of the graph's inputs and outputs."""
        if self.graph is None:
            return 0
        return sum(given.data.numel() for given in self.graph.inputs) + sum(of.bytes for of in self.graph.outputs)

    def result(self, outputs: Sequence[torch.Tensor] = ()) -> Any:
        """Returns what recording.call would have returned. outputs is the backend's answer to the graph."""
        return self._fill([data.to(device).untyped_storage() for data, device in zip(outputs, self._devices)])

    def make_zeros(self) -> Any:
        """Returns a result with the right shapes. Its tensors are zeros, unless the call has been computed."""
        outputs = self.graph.outputs if self.graph else ()
        return self.result([torch.zeros(of.bytes, dtype=torch.uint8) for of in outputs])

    def _complete(self, storages: Sequence[torch.UntypedStorage]) -> None:
        self.graph, self._template, self._slots = None, self._fill(storages), {}

    def _fill(self, storages: Sequence[torch.UntypedStorage]) -> Any:
        with torch.inference_mode():
            real = {marker: slot.layout.view(storages[slot.output]) for marker, slot in self._slots.items()}
        return tensors.map_tensors(lambda t: real.get(id(t), t), self._template)


class RecordedCall(ModelCall):
    """One forward of a recorded graph. The model and its patches run only once, so its branch is its identity."""

    def __init__(self, branch: Branch, function: Callable, args: tuple[Any, ...], kwargs: dict[str, Any]):
        self._branch, self._function, self._args, self._kwargs = branch, function, args, kwargs
        self._recorded: Recorded | None = None
        # It is None before send, and if the call was computed while it was recorded.
        self.forward: RecordedForward | None = None
        self.identity, self.forwards, self.bytes, self.stop = branch.key, 1, 0, branch.stop

    @property
    def recorded(self) -> Recorded:
        assert self._recorded is not None, "a recorded call is prepared before it is sent"
        return self._recorded

    def prepare(self) -> None:
        """Records the call. The graph has copies of the inputs, so the arguments are released."""
        self._recorded = record(self._branch, self._function, *self._args, **self._kwargs)
        self.bytes = self._recorded.bytes
        del self._function, self._args, self._kwargs

    def rehearse(self) -> Any:
        self.prepare()
        return self.recorded.make_zeros()

    def announce(self) -> None:
        if (graph := self.recorded.graph) is not None:
            self._branch.parent.start_with(graph)
            self._branch.parent.target.remember(graph)

    def send(self) -> None:
        if (graph := self.recorded.graph) is not None:
            self.forward = self._branch.send(graph)

    def wait(self, stop: threading.Event | None) -> Any:
        return self.recorded.result(self._branch.wait(self.forward, stop) if self.forward else ())

    def cancel(self) -> None:
        if self.forward is not None:
            self.forward.call.cancel()


def record(backend: Backend, function: Callable, /, *args: Any, **kwargs: Any) -> Recorded:
    """Records a function. The caller, which is not recording, has the graph computed.

    If anything but the result refers to a value of the graph, such as a cache in the model, later code could read that
    value. The backend then computes the graph before this function returns.
    """
    with api._recording(backend) as active:
        out, results, (graph, roots) = api._record(active, function, args, kwargs)
        recorded = Recorded(graph, *_replace_by_markers(active, out, roots), [root.type.device for root in roots])
        del out
        results.clear()
        if roots and not active.live_tensors() and not active._changed:
            active.finish(graph, [], results)
        else:
            active.finish(graph, roots, results)
            recorded._complete([root.owner for root in roots])
        return recorded


def _replace_by_markers(active: Recorder, out: Any, roots: list[Value]) -> tuple[Any, dict[int, _Slot]]:
    """Returns a result without the tensors that the graph computes, and the slot of each marker."""
    replaced: dict[int, torch.Tensor] = {}  # so that a tensor that is returned twice stays one object
    slots: dict[int, _Slot] = {}

    def replace(t: torch.Tensor) -> torch.Tensor:
        if type(t) is Remote and not tensors.is_computed(t):
            root, layout = tensors.root_of(t), tensors.type_of(t).layout
        else:
            t = tensors.real_tensor(t) if type(t) is Remote else t
            whole = active._written.get(t.untyped_storage()) if t.layout is torch.strided else None
            if whole is None:
                return t
            root, layout = tensors.root_of(whole), calls.layout_of(t)
        marker = torch.empty(0)
        slots[id(marker)] = _Slot(roots.index(root), layout)
        return marker

    def replace_once(t: torch.Tensor) -> torch.Tensor:
        if id(t) not in replaced:
            replaced[id(t)] = replace(t)
        return replaced[id(t)]

    return tensors.map_tensors(replace_once, out), slots
