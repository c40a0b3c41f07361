# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recorded values, and the graph that computes some of them."""

from __future__ import annotations

import collections
import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from . import calls
from .calls import Call, Layout, TensorType

VERSION = 1
MAX_RECENT_GRAPHS = 8  # whose encoding is remembered

# The arguments and the result of _encode, the newest first.
_recent: collections.deque[tuple[dict[str, Any], list[str], tuple[bytes, str]]] = collections.deque(maxlen=MAX_RECENT_GRAPHS)

# An operation has its position in the recording order, its call and its tensor arguments.
Operation = tuple[int, Call, Sequence["Value"]]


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
    found: dict[int, Operation] = {}
    todo = list(outputs)
    while todo:
        value = todo.pop()
        op = value.source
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


def make_macro(arguments: Sequence[Value], outputs: Sequence[Value], since: int) -> Macro | None:
    """Returns the operations from a position on as a macro. Returns None if they read more than distinct arguments."""
    numbers: dict[Any, int] = {v: i for i, v in enumerate(arguments)}
    if len(numbers) < len(arguments):
        return None

    def number(v: Value) -> int:
        return numbers[v if v in numbers or type(v.source) is not tuple else (v.source[0], v.index)]

    steps = []
    try:
        for position, call, values in find_operations(outputs, since):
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


def build(outputs: Sequence[Value]) -> Graph:
    """Returns the graph that computes the memories of root values."""
    ops = find_operations(outputs)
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
    first: dict[int, int] = {}  # an operation's position to the number of its first result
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


def _find_needless_copies(ops: Sequence[Operation], outputs: Sequence[Value]) -> set[int]:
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
