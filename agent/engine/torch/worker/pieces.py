# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Checks a piece, which is the part of a recorded graph that one segment computes. Nothing here allocates memory."""

from __future__ import annotations

import collections
import itertools
import json
import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple, TypeVar

import calls
from calls import Call, Layout, RefusedError

MAX_CALLS = 1 << 12
MAX_OPERATIONS = 1 << 16
MAX_VALUES = 1 << 18
MAX_FLOPS = 10**17
MIN_COPY_BYTES, COPY_FACTOR = 1 << 30, 4  # A kernel's copy of a broadcast operand may take this, or so many arenas.

T = TypeVar("T")


class Cache(Generic[T]):
    """An LRU cache with a bound on the sum of its entries' sizes. It is safe for concurrent use."""

    def __init__(self, capacity: int) -> None:
        self.capacity, self.size = capacity, 0
        self.entries: collections.OrderedDict[Hashable, tuple[T, int]] = collections.OrderedDict()
        self.lock = threading.Lock()

    def get(self, key: Hashable, size: int, create: Callable[[], T]) -> T:
        with self.lock:
            if key not in self.entries:
                self.entries[key] = create(), size
                self.size += size
            self.entries.move_to_end(key)
            value = self.entries[key][0]
            while self.size > self.capacity:
                self.size -= self.entries.popitem(last=False)[1][1]
            return value


CHECKED_CALLS: Cache[Call] = Cache(2 << 20)  # sizes are characters of JSON


class Limits(NamedTuple):
    """The memory that a segment gives to a piece."""

    weights: tuple[Layout, ...]
    coded: frozenset[int]  # weights that are packed as codes, which only a linear layer can read
    input_bytes: tuple[int, ...]
    output_bytes: int
    live_bytes: int


class Operation(NamedTuple):
    call: Call
    operands: tuple[int, ...]  # value numbers
    results: range


class Input(NamedTuple):
    binding: int  # among the segment's inputs
    offset: int  # in bytes
    layout: Layout


@dataclass
class Piece:
    """A piece that has passed all checks. Its values are numbered: weights, then inputs, then results."""

    weights: list[int]  # indices among the segment's weights
    inputs: list[Input]
    operations: list[Operation]
    outputs: list[tuple[int, int]]  # a value and its byte offset in the segment's output
    layouts: list[Layout]  # by value
    roots: list[int]  # by value: the value that owns its memory
    written: set[int]  # roots that an operation writes into
    peak_bytes: int = 0  # of the memory of results
    flops: int = 0


def check(text: str, limits: Limits) -> Piece:
    """Returns the piece that a JSON text describes, or raises RefusedError."""
    try:
        return check_piece(json.loads(text), limits)
    except (TypeError, ValueError, LookupError, RecursionError) as err:
        raise RefusedError(f"malformed piece: {type(err).__name__}: {calls.brief(err)}") from None


def check_call(encoded: Any) -> Call:
    text = json.dumps(encoded)
    return CHECKED_CALLS.get(text, len(text), lambda: calls.check(encoded))


def check_piece(encoded: Any, limits: Limits) -> Piece:
    parts = {key: encoded[key] or [] for key in ("calls", "weights", "inputs", "ops", "outputs")}
    if len(parts["calls"]) > MAX_CALLS or len(parts["ops"]) > MAX_OPERATIONS:
        raise RefusedError(f"a piece may have at most {MAX_OPERATIONS} operations and {MAX_CALLS} different calls")
    table = [check_call(call) for call in parts["calls"]]
    for call in table:
        if call.copy_bytes > max(MIN_COPY_BYTES, COPY_FACTOR * limits.live_bytes):
            raise RefusedError(
                f"operation {call.name!r}: it would expand a broadcast operand to {call.copy_bytes} bytes"
            )
    weights = [calls.integer(i, len(limits.weights), "the index of a weight") for i in parts["weights"]]
    inputs = [check_input(item, limits) for item in parts["inputs"]]
    layouts = [limits.weights[i] for i in weights] + [item.layout for item in inputs]
    piece = Piece(weights, inputs, [], [], layouts, list(range(len(layouts))), set())
    coded = {value for value, i in enumerate(weights) if i in limits.coded}
    for number, *operands in parts["ops"]:
        call = table[calls.integer(number, len(table), "the index of a call")]
        try:
            add_operation(piece, call, operands, coded)
        except RefusedError as err:
            raise RefusedError(f"operation {call.name!r}: {err}") from None
    for value, offset in parts["outputs"]:
        calls.integer(value, len(layouts), "an output's value")
        if piece.roots[value] != value or value in coded:
            raise RefusedError(f"output {value} is a view, or a weight that is packed for a fused kernel")
        calls.integer(offset, limits.output_bytes - layouts[value].end + 1, "an output's offset")
        piece.outputs.append((value, offset))
    piece.peak_bytes = find_peak(piece)
    if piece.peak_bytes > limits.live_bytes:
        raise RefusedError(f"its values need {piece.peak_bytes} bytes at once, but the segment has {limits.live_bytes}")
    return piece


def check_input(encoded: Any, limits: Limits) -> Input:
    binding, offset, encoded_layout = encoded
    size = limits.input_bytes[calls.integer(binding, len(limits.input_bytes), "the index of an input")]
    layout = calls.parse_layout(encoded_layout)
    calls.integer(offset, size - layout.end + 1, "an input's offset")
    if layout.offset or offset % layout.dtype.itemsize:
        raise RefusedError(f"the input {layout} at byte {offset} is not aligned")
    return Input(binding, offset, layout)


def add_operation(piece: Piece, call: Call, operands: list[int], coded: set[int]) -> None:
    """Checks an operation against the values before it, and appends it with its results."""
    layouts, roots, first = piece.layouts, piece.roots, len(piece.layouts)
    if len(operands) != len(call.operands):
        raise RefusedError(f"it takes {len(call.operands)} tensors, but gets {len(operands)}")
    for number, (value, wanted) in enumerate(zip(operands, call.operands)):
        if layouts[calls.integer(value, first, "an operand's value")] != wanted:
            raise RefusedError(f"it takes {wanted}, but gets {layouts[value]}")
        if value in coded and (call.name != "linear.default" or number != call.named["weight"].number):
            raise RefusedError("it reads a weight that is packed for a fused kernel; use the precision exact")
    for number in call.writes:
        if roots[operands[number]] < len(piece.weights):
            raise RefusedError("it writes into a weight")
        piece.written.add(roots[operands[number]])
    for layout, alias in call.results:
        root = len(layouts) if alias is None else roots[operands[alias]]
        layouts.append(layout)
        roots.append(root)
        if layout.end > layouts[root].end:
            raise RefusedError(f"the view {layout} reaches beyond its memory of {layouts[root].end} bytes")
    piece.flops += call.flops
    if len(layouts) > MAX_VALUES or piece.flops > MAX_FLOPS:
        raise RefusedError(f"a piece may have at most {MAX_VALUES} values and {MAX_FLOPS:.1e} FLOPs")
    piece.operations.append(Operation(call, tuple(operands), range(first, len(layouts))))


def find_peak(piece: Piece) -> int:
    """Returns the peak size of the results that are live at once. A result lives until the last use of any view."""
    end, roots = len(piece.operations), piece.roots
    last = {roots[v]: i for i, op in enumerate(piece.operations) for v in (*op.operands, *op.results)}
    last.update((value, end) for value, _ in piece.outputs)
    changes = [0] * (end + 2)
    for i, op in enumerate(piece.operations):
        for value in op.results:
            if roots[value] == value:
                size = piece.layouts[value].end
                changes[i] += size
                changes[last[value] + 1] -= size
    return max(itertools.accumulate(changes))


def overwrite_in_place(piece: Piece, weight: int) -> Piece:
    """Returns an equivalent of a checked piece whose output is to replace a weight of the segment.

    A merge copies the weight and adds to the copy. If nothing else reads the weight, the returned piece adds to the
    weight itself and has no output, which saves two copies. Any other piece is returned unchanged.
    """
    values = {value for value, i in enumerate(piece.weights) if i == weight}
    readers = [op for op in piece.operations if not values.isdisjoint(op.operands)]
    if len(readers) != 1 or readers[0].call.name != "clone.default":
        return piece
    clone = readers[0]
    layout = clone.call.operands[0]
    if piece.outputs != [(clone.results[0], 0)] or clone.call.results[0].layout != layout:
        return piece
    view = clone._replace(call=replace(clone.call, results=(calls.Result(layout, 0),)))
    return replace(piece, operations=[view if op is clone else op for op in piece.operations], outputs=[])
