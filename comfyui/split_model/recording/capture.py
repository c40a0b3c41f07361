# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Captures one call of a module, and replays it without running the module's Python.

A capture watches an ordinary recording. It fails if anything happens that a replay would not repeat: another pack's
code runs, a real tensor is computed or read, or state changes. So random numbers and branches on sigmas are never
replayed.
"""

from __future__ import annotations

import copy
import operator
import sys
import types
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from . import graph, guards, recorder
from . import state as recording_state
from .calls import TensorType
from .graph import Input, Subgraph, Value
from .guards import Function, Snapshot, StateSnapshot, Unguardable
from .recorder import Recorder
from .tensors import Remote, root_of, wrap


class _Result(NamedTuple):
    """A returned tensor. number and base are those of its value and of its memory's owner in the subgraph."""

    type: TensorType
    number: int
    base: int
    base_type: TensorType


class Replay(NamedTuple):
    """The effects of a captured call. Tensors are indexed in the order of guards.describe_arguments."""

    code: Snapshot
    subgraph: Subgraph
    arguments: list[int]  # the tensors that the subgraph takes
    results: list[_Result]  # the new tensors, which are indexed after those of the arguments
    returned: list[int | None]
    container: type | None  # of the returned tensors, or None for a single one
    updates: list[tuple[int, Any, Any]]  # the index of a dictionary among the arguments, a key and its new value

    def apply(self, active: Recorder, given: Sequence[Any], tensors: list[Any]) -> Any:
        """Records the call as one operation, and returns its result. It appends to tensors."""
        values = []
        for i in self.arguments:
            t = tensors[i]
            values.append(t._value if type(t) is Remote else active._make_input(t))
        op = (next(recorder._positions), self.subgraph, values)
        for i in self.subgraph.writes:
            active._add_writer(values[i].base or values[i], op, active)
        known = dict(enumerate(values))
        for of, number, base, base_type in self.results:
            if base not in known:
                known[base] = Value(base_type, op, base, None, active)
            if number not in known:
                known[number] = Value(of, op, number, known[base].base or known[base])
            tensors.append(wrap(known[number], of))
            active._made.append(weakref.ref(tensors[-1]))
        for i, key, value in self.updates:
            given[i][key] = copy.copy(value)
        out = [None if i is None else tensors[i] for i in self.returned]
        return self.container(out) if self.container else out[0]


class Capture:
    """Watches one call in the recorder's thread, from its construction until stop."""

    def __init__(self, active: Recorder, state: StateSnapshot, given: Sequence[Any]) -> None:
        """given has the positional arguments, and then the values of the keyword arguments."""
        self._active, self._state, self._given = active, state, given
        self._before = [dict(a) if type(a) is dict else a for a in given]
        self._key: list[Any] = []
        self._tensors: list[Any] = []
        guards.describe_arguments(given, self._key, self._tensors)
        self._indices = {id(t): i for i, t in enumerate(self._tensors)}
        self._values = {i: self._tensors[i]._value for i in self._indices.values() if type(self._tensors[i]) is Remote}
        self._classes = recording_state.code_snapshots.take(state.classes)
        self._functions: dict[Function, Snapshot] = {}  # each snapshot is older than its function's first call
        self._codes: dict[int, types.CodeType] = {}  # that have run, by id, because hashing code is slow
        self._failure = ""
        self._since, self._made = next(recorder._positions), len(active._made)
        active.capture = self
        sys.settrace(self._trace)

    def stop(self, failure: str = "") -> None:
        """Stops watching. After a failure, the remaining submodules of the call can be captured on their own."""
        if self._active.capture is self:
            sys.settrace(None)
            self._active.capture, self._failure = None, failure

    def call_unwatched(self, function: Callable[..., None], *args: Any) -> None:
        """Calls a function of the recorder that a replay calls too."""
        sys.settrace(None)
        try:
            function(*args)
        finally:
            sys.settrace(self._trace)

    def _trace(self, frame: types.FrameType, event: str, arg: Any) -> None:
        if id(frame.f_code) not in self._codes:
            self._codes[id(frame.f_code)] = frame.f_code
            try:
                if function := guards.identify_function(frame):
                    self._functions[function] = recording_state.code_snapshots.take([function])
            except Exception as e:  # it would be raised inside the model's code
                self.stop(str(e) or type(e).__name__)

    def add_input(self, t: torch.Tensor, value: Value) -> None:
        """Notes the value that the recorder has made of a real tensor."""
        index = self._indices.get(id(t))
        if index is None or type(value.source) is not Input or self._values.setdefault(index, value) is not value:
            self.stop("a real tensor that is no plain argument")

    def finish(self, out: Any) -> Replay:
        """Returns the replay of the call that has returned out, or raises Unguardable."""
        if self._failure:
            raise Unguardable(self._failure)
        if not all(s.is_current() for s in (self._state, self._classes, *self._functions.values())):
            raise Unguardable("a change of state")
        updates = self._find_updates()
        code = recording_state.code_snapshots.take([*self._functions, *self._state.classes])
        guards.check_objects_unused(self._before, code)
        container = type(out) if type(out) in (tuple, list) else None
        listed = out if container else [out]
        new = {id(t): t for t in listed if t is not None and id(t) not in self._indices}
        if any(type(t) is not Remote or root_of(t).owner is not self._active for t in new.values()):
            raise Unguardable("a result that is no recorded tensor")
        if any(ref() is not None and id(ref()) not in new for ref in self._active._made[self._made :]):
            raise Unguardable("a tensor that outlives the call")
        subgraph, results = self._make_subgraph(list(new.values()))
        indices = {**self._indices, **{key: len(self._tensors) + i for i, key in enumerate(new)}}
        returned = [indices.get(id(t)) for t in listed]
        return Replay(code, subgraph, list(self._values), results, returned, container, updates)

    def _find_updates(self) -> list[tuple[int, Any, Any]]:
        """Returns the plain values that the call has stored in its arguments, as U-Nets do in transformer_options."""
        key: list[Any] = []
        tensors: list[Any] = []
        guards.describe_arguments(self._before, key, tensors)
        is_same = key == self._key and all(map(operator.is_, tensors, self._tensors))
        if not is_same or any(getattr(tensors[i], "_value", v) is not v for i, v in self._values.items()):
            raise Unguardable("a changed argument")
        updates = []
        for i, (old, now) in enumerate(zip(self._before, self._given)):
            if type(old) is dict:
                changed = {k: v for k, v in now.items() if k not in old or old[k] is not v}
                items = [item for v in changed.values() for item in (v if type(v) in (list, tuple) else [v])]
                if old.keys() - now.keys() or not guards.SCALAR_TYPES.issuperset(map(type, items)):
                    raise Unguardable("a changed dictionary")
                updates += [(i, k, copy.copy(v)) for k, v in changed.items()]
        return updates

    def _make_subgraph(self, made: list[Remote]) -> tuple[Subgraph, list[_Result]]:
        arguments, weights = list(self._values.values()), list(self._state.weights)
        roots = [v.base or v for v in arguments]
        macro = graph.make_macro(arguments + weights, [t._value for t in made], self._since, roots)
        if macro is None:
            raise Unguardable("a tensor that is neither a weight nor a distinct argument")
        bases, written = list(range(len(arguments) + len(weights))), set()
        for call, numbers in macro.steps:
            for i in call.writes:
                written.add(bases[numbers[i]])
            for _, alias in () if call.writes else call.results:
                bases.append(len(bases) if alias is None else bases[numbers[alias]])
        results = [_Result(t._type, n, bases[n], root_of(t).type) for t, n in zip(made, macro.outputs)]
        return Subgraph(macro.steps, weights, sorted(n for n in written if n < len(arguments))), results
