# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Predicts a step's graph and inputs from the previous steps, so that the cluster computes while Python records.

A prediction is only a request that may be cancelled. The recorded graph decides whether its answer is used.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

import torch

from ...lru import LRU
from . import calls
from .graph import Graph

MAX_GRAPHS = 4  # that are remembered; patches such as PAG alternate between graphs
MAX_KNOWN_GRAPHS = 64  # whose changing inputs are remembered across runs

ChangingInputs = dict[Hashable, set[int]]  # indices of the inputs that differ between steps, by find_input_origins


def is_equal(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Returns whether two flat uint8 tensors on the CPU have the same bytes."""
    if a is b or a.numel() != b.numel():
        return a is b
    word = "u1" if a.numel() % 8 else "u8"
    with calls.unrecorded():
        return bool((a.numpy().view(word) == b.numpy().view(word)).all())  # torch.equal is not vectorised


def find_input_origins(graph: Graph) -> Hashable:
    """Returns the events that give a graph its inputs. They stay the same after a new size, LoRA or strength."""
    return tuple(given.origin for given in graph.inputs)


def find_changed_inputs(before: Graph, after: Graph) -> set[int]:
    """Returns the indices of the inputs that differ between two graphs with the same digest."""
    return {i for i, (a, b) in enumerate(zip(before.inputs, after.inputs)) if not is_equal(a.data, b.data)}


class Prediction:
    """The previous graph, with the changing inputs taken from the events that gave them last time."""

    def __init__(self, previous: Graph, changing: set[int], on_complete: Callable[[Graph], None]):
        self._previous, self._on_complete = previous, on_complete
        self._inputs = list(previous.inputs)
        self._waiting: dict[int, list[int]] = {}  # indices of inputs, by their event
        for i in changing:
            if (origin := previous.inputs[i].origin) is not None:
                self._waiting.setdefault(origin, []).append(i)
        self.graph: Graph | None = None  # set when all inputs are known

    def observe(self, event: int, storage: torch.UntypedStorage) -> None:
        """Takes the inputs of an event (see Recorder.note). Calls on_complete after the last one."""
        if self.graph is not None or self._waiting and event not in self._waiting:
            return
        with calls.unrecorded():
            for i in self._waiting.get(event, ()):
                place = self._inputs[i].layout
                end = place.offset * calls.NAMED[place.dtype].itemsize + place.bytes
                if end > storage.nbytes() or storage.device == calls.META:
                    return  # this step does something else, so the prediction stays incomplete
                self._inputs[i] = self._inputs[i]._replace(data=calls.copy_bytes(storage, place))
            self._waiting.pop(event, None)
            if not self._waiting:
                self.graph = self._previous._replace(inputs=self._inputs)
                self._on_complete(self.graph)

    def matches(self, graph: Graph) -> bool:
        if self.graph is None or self.graph.digest != graph.digest:
            return False
        return all(is_equal(a.data, b.data) for a, b in zip(self.graph.inputs, graph.inputs))


class Predictor:
    """Learns the sequence of graphs of one branch of one run."""

    def __init__(self, known: ChangingInputs | None = None) -> None:
        """known has the inputs that changed in earlier runs, and gets those of this run.

        With it, the second step need not wait for constants that Python makes late.
        """
        self._known = {} if known is None else known
        # By digest: the latest graph, and the inputs that have changed. None means that it was seen only once.
        self._graphs: LRU[str, tuple[Graph, set[int] | None]] = LRU(MAX_GRAPHS)
        self._successors: LRU[str, str] = LRU(MAX_GRAPHS)
        self._last = ""
        # Predictions are made in any case, but are sent only if the previous one was right.
        self.is_reliable = True

    def predict(self, on_complete: Callable[[Graph], None]) -> Prediction | None:
        found = self._graphs.get(self._successors.get(self._last, self._last))
        if found is None:
            return None
        graph, changing = found
        return Prediction(graph, set(range(len(graph.inputs))) if changing is None else changing, on_complete)

    def learn(self, graph: Graph, prediction: Prediction | None) -> bool:
        """Remembers a recorded graph, and returns whether the prediction was right."""
        is_right = prediction is not None and prediction.matches(graph)
        # An incomplete prediction sent nothing. A ControlNet causes one, as it prepares its hint in the first step.
        if prediction is not None and prediction.graph is not None:
            self.is_reliable = is_right
        origins = find_input_origins(graph)
        previous, changing = self._graphs.get(graph.digest, (None, self._known.get(origins)))
        if previous is not None and (changing is None or not is_right):
            changing = (changing or set()) | find_changed_inputs(previous, graph)
            self._known[origins] = changing
        self._graphs[graph.digest] = graph, changing
        self._successors[self._last], self._last = graph.digest, graph.digest
        return is_right


class FirstStepPredictor:
    """Predicts the first step of a branch from the first step of the previous sampling. It has Predictor's methods."""

    def __init__(self, known: ChangingInputs) -> None:
        """known is that of the Predictors of the later steps."""
        self._known = known
        self._graph: Graph | None = None
        self._changing: set[int] = set()  # inputs that have differed between samplings
        self.is_reliable = True

    def predict(self, on_complete: Callable[[Graph], None]) -> Prediction | None:
        if self._graph is None:
            return None
        origins = [given.origin or 0 for given in self._graph.inputs]
        changing = self._known.get(find_input_origins(self._graph), set(range(len(origins)))) | self._changing
        # Taking every earlier input as well delays nothing, and covers a new prompt text.
        last = max((origins[i] for i in changing), default=0)
        return Prediction(self._graph, {i for i, origin in enumerate(origins) if origin <= last}, on_complete)

    def learn(self, graph: Graph, prediction: Prediction | None) -> bool:
        """Remembers a recorded graph, and returns whether the prediction was right."""
        is_right = prediction is not None and prediction.matches(graph)
        self.is_reliable = is_right or prediction is None
        if self._graph is None or self._graph.digest != graph.digest:
            self._changing = set()
        elif not is_right:
            self._changing |= find_changed_inputs(self._graph, graph)
        self._graph = graph
        return is_right
