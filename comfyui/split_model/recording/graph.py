# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recorded values, and the graph that computes some of them."""

from __future__ import annotations

import collections
import hashlib
import json
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from . import calls
from .calls import Call, Layout, TensorType

VERSION = 1
MAX_RECENT_GRAPHS = 8  # whose encoding is remembered

# The arguments and the result of _encode, the newest first.
_recent: collections.deque[tuple[dict[str, Any], list[str], tuple[bytes, str]]] = collections.deque(
    maxlen=MAX_RECENT_GRAPHS
)

# An operation has its position in the recording order, its Call or Subgraph, and its tensor arguments.
Operation = tuple[float, Any, Sequence["Value"]]


class Weight(NamedTuple):
    """A tensor in a file of the cluster. fetch downloads it, and is None if that is not possible."""

    file: str
    name: str
    fetch: Callable[[], torch.Tensor] | None


class Input(NamedTuple):
    """A copy of a real tensor's bytes.

    origin is the number of the event after which the tensor's storage held these bytes (see
    Recorder.note), or None if it was made outside a call. layout is the tensor's in that storage.
    """

    data: torch.Tensor
    origin: int | None
    layout: Layout


class Value:
    """A weight, an input, or result number `index` of an operation.

    A view has the value that owns its memory as `base`. Only that root value uses the other
    fields. `owner` is the recorder that has yet to compute the memory. It is None for a
    persistent value, which is part of every graph that reads it and is never downloaded.
    Once the memory is computed, `owner` is its storage.
    """

    __slots__ = ("type", "source", "index", "base", "owner", "writers")

    def __init__(self, of: TensorType, source: Any, index: int = 0, base: Value | None = None, owner: Any = None):
        self.type, self.source, self.index, self.base, self.owner = of, source, index, base, owner
        self.writers: tuple[Operation, ...] = ()


class Graph(NamedTuple):
    """A recorded forward. Equal operations on equal layouts give equal text, in every process."""

    text: bytes  # JSON
    digest: str  # SHA-256 of text
    inputs: list[Input]
    outputs: list[Layout]
    files: list[str]
    sources: Sequence[Weight] = ()  # one of each file, which keeps a brought file alive


def find_operations(outputs: Sequence[Value], since: int = 0) -> list[Operation]:
    """Returns the operations from a position on that the outputs depend on, in recording order."""
    found: dict[float, Operation] = {}
    todo = list(outputs)
    while todo:
        value = todo.pop()
        op = value.source
        if value.base is not None:  # a subgraph hides the operations between a view and its root
            todo.append(value.base)
        if type(op) is tuple and op[0] not in found and op[0] >= since:
            found[op[0]] = op
            todo += op[2]
        for op in value.writers:
            if op[0] not in found and op[0] >= since:
                found[op[0]] = op
                todo += op[2]
    return [found[position] for position in sorted(found)]


class Macro(NamedTuple):
    """Operations that can be recorded again on other arguments. Values are numbered as in a graph, arguments first."""

    steps: list[tuple[Call, list[int]]]
    outputs: list[int]


class Subgraph:
    """The steps of a macro as one operation. The macro's arguments are the operation's, followed by weights.

    The index of a result is its number in the macro. writes lists the operation's arguments that are written into.
    """

    __slots__ = ("steps", "weights", "writes")

    def __init__(self, steps: list[tuple[Call, list[int]]], weights: list[Value], writes: list[int]):
        self.steps, self.weights, self.writes = steps, weights, writes


def make_macro(
    arguments: Sequence[Value], outputs: Sequence[Value], since: int, written: Sequence[Value] = ()
) -> Macro | None:
    """Returns the operations from a position on as a macro. Returns None if they read more than distinct arguments.

    The macro also has the writes into the roots `written`, even if no output depends on them.
    """
    numbers: dict[Any, int] = {v: i for i, v in enumerate(arguments)}
    if len(numbers) < len(arguments):
        return None

    def number(v: Value) -> int:
        return numbers[v if v in numbers or type(v.source) is not tuple else (v.source[0], v.index)]

    steps = []
    try:
        for position, call, values in find_operations([*outputs, *written], since):
            steps.append((call, [number(v) for v in values]))
            for index in range(0 if call.writes else len(call.results)):
                numbers[position, index] = len(numbers)
        return Macro(steps, [number(v) for v in outputs])
    except KeyError:
        return None


def find_leaves(ops: Sequence[Operation], outputs: Sequence[Value]) -> list[Value]:
    """Returns the weights and inputs that operations and outputs read, in the order of their first use."""
    leaves = [v for op in ops for v in op[2] if type(v.source) is not tuple]
    return list(dict.fromkeys(leaves + [v for v in outputs if type(v.source) is not tuple]))


def inline_subgraphs(outputs: Sequence[Value]) -> tuple[list[Operation], Sequence[Value]]:
    """Returns the operations and the outputs of an equivalent recording without subgraphs."""
    ops = find_operations(outputs)
    while _has_subgraph(ops):  # a subgraph's weight may be a result of an abandoned call
        outputs = _copy_inlined(ops, outputs)
        ops = find_operations(outputs)
    return ops, outputs


def _has_subgraph(ops: Sequence[Operation]) -> bool:
    return Subgraph in map(type, map(operator.itemgetter(1), ops))


def _copy_inlined(ops: Sequence[Operation], outputs: Sequence[Value]) -> list[Value]:
    """Returns the outputs of a copy of operations. The steps of a subgraph get fractional positions."""
    results: dict[float, list[Value]] = {}  # by position
    written = {v: Value(v.type, v.source) for v in find_leaves(ops, outputs) if v.writers}

    def translate(v: Value) -> Value:
        return (
            results[v.source[0]][v.index] if type(v.source) is tuple and v.source[0] in results else written.get(v, v)
        )

    def add(op: Operation, made: list[Value]) -> None:
        _, call, given = op
        for i in call.writes:
            (given[i].base or given[i]).writers += (op,)
        for index, (of, alias) in enumerate(() if call.writes else call.results):
            made.append(Value(of, op, index, None if alias is None else given[alias].base or given[alias]))

    for position, call, arguments in ops:
        if type(call) is Subgraph:
            values = results[position] = list(map(translate, (*arguments, *call.weights)))
            for i, (step, numbers) in enumerate(call.steps, 1):
                add((position + i / (len(call.steps) + 1), step, [values[n] for n in numbers]), values)
        else:
            add((position, call, list(map(translate, arguments))), results.setdefault(position, []))
    return list(map(translate, outputs))


class GraphCache:
    """Builds graphs, and remembers those with subgraphs, so that a repeated one is not inlined again."""

    def __init__(self) -> None:
        # A description, its graph, and each of the graph's inputs as a constant or as an index of the described ones.
        self._recent: collections.deque[tuple[list[Any], Graph, list[Any]]] = collections.deque(
            maxlen=MAX_RECENT_GRAPHS
        )
        self._used: set[int] = set()  # the ids of descriptions

    def evict_unused(self) -> None:
        """Forgets the graphs that were not built since the previous call."""
        self._recent = collections.deque((r for r in tuple(self._recent) if id(r[0]) in self._used), MAX_RECENT_GRAPHS)
        self._used = set()

    def build(self, outputs: Sequence[Value]) -> Graph:
        """Returns the same as the function build."""
        ops = find_operations(outputs)
        if not _has_subgraph(ops):
            return _build_inlined(ops, outputs)
        description, inputs = _describe(ops, outputs)
        for known, graph, places in tuple(self._recent):
            if known == description:
                self._used.add(id(known))
                return graph._replace(inputs=[inputs[p] if type(p) is int else p for p in places])
        graph, indices = build(outputs), {id(given): i for i, given in enumerate(inputs)}
        places = [indices.get(id(given), given) for given in graph.inputs]
        self._recent.appendleft((description, graph._replace(inputs=[]), places))
        self._used.add(id(description))
        return graph


def _describe(ops: Sequence[Operation], outputs: Sequence[Value]) -> tuple[list[Any], list[Input]]:
    """Returns a list and the call's inputs.

    The list is equal for recordings that differ only in the bytes of those inputs.
    """
    description: list[Any] = []
    numbers: dict[float, int] = {}
    inputs: dict[Value, int] = {}
    for position, call, arguments in (*ops, (-1, None, outputs)):
        numbers[position] = len(numbers)
        description.append(call)
        for v in arguments:
            source = v.source
            if type(source) is tuple:
                description += numbers[source[0]], v.index
            elif type(source) is Weight:
                description += source.file, source.name, v.type
            elif source.origin is None:  # a constant, which a subgraph's weights may share
                description.append(v)
            else:
                description += v.type, inputs.setdefault(v, len(inputs))
    return description, [v.source for v in inputs]


def build(outputs: Sequence[Value]) -> Graph:
    """Returns the graph that computes the memories of root values."""
    return _build_inlined(*inline_subgraphs(outputs))


def _build_inlined(ops: Sequence[Operation], outputs: Sequence[Value]) -> Graph:
    leaves = find_leaves(ops, outputs)
    files: dict[str, int] = {}
    sources: dict[str, Weight] = {}
    weights: dict[tuple, int] = {}
    numbers: dict[Value, int] = {}
    for v in leaves:
        if type(source := v.source) is Weight:
            layout, sources[source.file] = v.type.layout, source
            entry = files.setdefault(source.file, len(files)), source.name, layout.dtype, layout.shape
            numbers[v] = weights.setdefault(entry, len(weights))
    inputs = [v for v in leaves if type(v.source) is Input]
    numbers.update((v, len(weights) + i) for i, v in enumerate(inputs))
    needless = _find_needless_copies(ops, outputs)

    texts: dict[str, int] = {}
    first: dict[float, int] = {}  # an operation's position to the number of its first result
    rows, count = [], len(weights) + len(inputs)
    for position, call, arguments in ops:
        row = [0]
        for v in arguments:  # before Python 3.12, a comprehension costs a function call
            source = v.source
            row.append(first[source[0]] + v.index if type(source) is tuple else numbers[v])
        if position in needless:
            first[position] = row[1]
            continue
        row[0] = texts.setdefault(call.text, len(texts))
        rows.append(row)
        if not call.writes:
            first[position] = count
            count += len(call.results)
    rest = {
        "version": VERSION,
        "files": list(files),
        "weights": list(weights),
        "inputs": [v.type.layout for v in inputs],
        "ops": rows,
        "outputs": [first[v.source[0]] + v.index if type(v.source) is tuple else numbers[v] for v in outputs],
    }
    text, digest = _encode(rest, list(texts))
    layouts = [v.type.layout for v in outputs]
    return Graph(text, digest, [v.source for v in inputs], layouts, list(files), list(sources.values()))


def _encode(fields: dict[str, Any], call_texts: list[str]) -> tuple[bytes, str]:
    """Returns a graph's JSON and its digest. Comparing with recent graphs is ten times as fast as encoding."""
    for known_fields, known_texts, encoded in tuple(_recent):
        if known_texts == call_texts and known_fields == fields:
            return encoded
    head = json.dumps(fields, separators=(",", ":"), check_circular=False)
    text = f'{head[:-1]},"calls":[{",".join(call_texts)}]}}'.encode()
    encoded = text, hashlib.sha256(text).hexdigest()
    _recent.appendleft((fields, call_texts, encoded))
    return encoded


def _find_needless_copies(ops: Sequence[Operation], outputs: Sequence[Value]) -> set[float]:
    """Returns the positions of copies that are no output, where neither copy nor source is ever written.

    They are left out, so that moves between ComfyUI's devices do not show in the graph.
    """
    written = [args[i].base or args[i] for _, call, args in ops if call.writes for i in call.writes]
    needed = {v.source[0] for v in (*written, *outputs) if type(v.source) is tuple}
    return {at for at, call, args in ops if call.is_copy and not args[0].base and not args[0].writers} - needed


def evaluate(graph: Graph, read_weight: Callable[[str, str], torch.Tensor]) -> list[torch.Tensor]:
    """Computes a graph in this process, and returns the bytes of its outputs.

    It keeps all intermediate values, so it is meant for small graphs.
    """
    parsed = json.loads(graph.text)
    values = [
        read_weight(parsed["files"][file], name).to(calls.NAMED[dtype], copy=True).reshape(shape)
        for file, name, dtype, shape in parsed["weights"]
    ]
    values += [Layout(*of).view(i.data.clone().untyped_storage()) for of, i in zip(parsed["inputs"], graph.inputs)]
    for index, *arguments in parsed["ops"]:
        values += _evaluate_call(parsed["calls"][index], [values[i] for i in arguments])
    return [calls.copy_bytes(values[i].untyped_storage(), of) for i, of in zip(parsed["outputs"], graph.outputs)]


def _evaluate_call(call: dict[str, Any], tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the values that a call makes, with the strides that the graph states."""
    given = iter(tensors)
    args, kwargs = calls.decode(call, lambda _: next(given), calls.CPU)
    out = calls.find_operation(call["op"])(*args, **kwargs)
    made = []
    for t, (stated, alias) in zip(calls.tensors_in(out), () if call["writes"] else call["results"]):
        of = Layout(*stated)
        if alias is None:
            memory = t.new_zeros(of.extent).as_strided(of.shape, of.strides)
            t = memory if "empty" in call["op"] else memory.copy_(t)
        made.append(t)
    return made
