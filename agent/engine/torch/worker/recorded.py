# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Computes segments whose one step is a piece of a recorded graph.

A checked piece becomes a list of closures over a list of values. Results come from PyTorch's allocator, as in eager
mode, and are dropped after their last use. Views are made from their checked layouts, and not by their operations.
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
import operator
import threading
from collections.abc import Callable, Container, Sequence
from typing import Any, NamedTuple

import attention
import calls
import driver
import emulation
import markers
import pieces
import program
import recorded_kernels
import torch
from calls import IndexRange, Layout, RefusedError
from torch import Tensor

RANGE_CHECKS = -1  # The last of a run's values is the list of its pending range checks.
# With repeated indices, the fast kernels of these operations write in the order in which their threads happen to run.
# CUDA's cumsum also adds in such an order.
UNORDERED = ("scatter", "index_add", "index_copy", "index_put", "cumsum")
DETERMINISM = threading.Lock()  # held while the setting, which all threads share, is on


class Step(NamedTuple):
    name: str
    run: Callable[[list[Any]], None]  # reads and assigns values
    dropped: tuple[int, ...]  # values that no later step reads


class Carried(NamedTuple):
    """An input that a piece passes on unchanged, such as a skip connection of a UNet. Offsets and size are in bytes."""

    binding: int
    source: int
    target: int
    size: int


class Mirror:
    """Tracks the values that are equal in the input and the output of a session's last run.

    Blocks alternate between two buffers, so a carried value is usually in the next output already. Copying it for each
    block would move gigabytes in a forward of SDXL.
    """

    def __init__(self) -> None:
        self._places: list[list[int]] = []  # buffer and offset of the input and of the output
        self._equal: Container[Carried] = ()

    def take(self, places: list[list[int]]) -> Container[Carried]:
        """Returns the values that a run's output already has, and forgets the last run. Every run must call it."""
        last, self._places = self._places, []
        return self._equal if last and last == places[::-1] else ()

    def note_run(self, places: list[list[int]], executable: Executable) -> None:
        """Records a successful run. Its buffers must be in device memory, which only commands can change."""
        if len(places) == 2 and places[0][0] != places[1][0]:
            self._places, self._equal = places, executable.unmoved

    def note_write(self, buffer: int) -> None:
        """Records that another command writes into a buffer."""
        if any(place[0] == buffer for place in self._places):
            self._places = []


class Executable:
    """A piece that is ready to run. It holds no tensors, so programs and threads share it."""

    def __init__(self, piece: pieces.Piece, block: Any) -> None:
        refuse_missing_dtypes(piece, block.device)
        self.piece = piece
        self.steps = plan_steps(piece, block)
        inputs = dict(enumerate(piece.inputs, len(piece.weights)))  # by value
        read = {value for op in piece.operations for value in op.operands}
        self.inputs = [(value, b, slice(at, at + of.end), of) for value, (b, at, of) in inputs.items() if value in read]
        self.outputs: list[tuple[int, slice, int]] = []  # a value, its bytes in the output, and its extent
        self.carried: list[Carried] = []
        for value, offset in piece.outputs:
            layout = piece.layouts[value]
            if value in inputs and value not in piece.written:
                self.carried.append(Carried(inputs[value].binding, inputs[value].offset, offset, layout.end))
            elif layout.extent:
                self.outputs.append((value, slice(offset, offset + layout.end), layout.extent))
        self.unmoved = frozenset(c for c in self.carried if c.binding == 0 and c.source == c.target)

    def run(
        self, weights: Sequence[Any], inputs: Sequence[Tensor], output: Tensor, present: Container[Carried] = ()
    ) -> None:
        """Computes the piece. weights follows piece.weights. The inputs and the output are flat uint8 tensors.

        The output already has the carried values in present.
        """
        piece = self.piece
        values: list[Any] = [*weights, *[None] * (len(piece.layouts) - len(weights)), []]
        for value, binding, span, layout in self.inputs:
            flat = inputs[binding][span]
            if value in piece.written or flat.storage_offset() % layout.dtype.itemsize:
                flat = flat.clone()
            values[value] = flat.view(layout.dtype).as_strided(layout.shape, layout.strides)
        name = ""
        try:
            for name, run, dropped in self.steps:  # noqa: B007
                run(values)
                for value in dropped:
                    values[value] = None
        except Exception as err:
            if driver.is_out_of_memory(err) or driver.is_device_error(err):
                raise
            raise RefusedError(f"operation {name!r}: {calls.brief(err)}") from None
        read_range_checks(values[RANGE_CHECKS])
        for value, span, extent in self.outputs:
            output[span].copy_(values[value].as_strided((extent,), (1,)).view(torch.uint8))
        for carried in self.carried:
            if carried not in present:
                binding, source, target, size = carried
                output[target : target + size].copy_(inputs[binding][source : source + size])


def refuse_missing_dtypes(piece: pieces.Piece, device: Any) -> None:
    """Raises RefusedError if a piece has a dtype that the device lacks. A narrower one would change the result."""
    for dtype in device.rules.missing:
        if any(layout.dtype == dtype for layout in piece.layouts):
            name = str(dtype).removeprefix("torch.")
            raise RefusedError(f"the model computes in {name}, which the GPU {device.id} lacks; run it on another PC")


def read_range_checks(checks: list[tuple[str, IndexRange, Tensor]]) -> None:
    """Raises RefusedError if an index was out of range. It waits for the device once."""
    if checks:
        for (name, valid, _), failed in zip(checks, torch.stack([flag for _, _, flag in checks]).tolist()):
            if failed:
                raise RefusedError(
                    f"operation {name!r}: an index is outside the range from {valid.first} to {valid.last}"
                )


def find_anchors(piece: pieces.Piece) -> dict[int, int]:
    """Returns, for each view, the earliest value from which it can be made with as_strided."""
    anchors: dict[int, int] = {}
    for call, operands, results in piece.operations:
        for value, (layout, alias) in zip(results, call.results):
            if alias is not None and layout.dtype == call.operands[alias].dtype:
                anchors[value] = anchors.get(operands[alias], operands[alias])
    return anchors


def plan_steps(piece: pieces.Piece, block: Any) -> list[Step]:
    """Returns the steps of a piece. It goes backwards, so the first use that it meets is a value's last."""
    anchors, steps = find_anchors(piece), []
    needed = {value for value, _ in piece.outputs}

    def add(name: str, run: Callable[[list[Any]], None], operands: Sequence[int]) -> None:
        steps.append(Step(name, run, tuple(set(operands) - needed)))
        needed.update(operands)

    unmarked_bytes = 0
    for op in reversed(piece.operations):
        used = [value for value in op.results if value in needed]
        computed = [value for value in used if value not in anchors]
        for value in used:
            if value in anchors:
                add(op.call.name, view_step(piece, value, anchors[value]), [anchors[value]])
        if computed or op.call.writes:
            unmarked_bytes += sum(piece.layouts[value].end for value in computed)
            if unmarked_bytes >= markers.SPACING_BYTES:
                unmarked_bytes = 0
                add(op.call.name, markers.mark, ())
            add(op.call.name, kernel_step(piece, op, computed, block), op.operands)
    return steps[::-1]


def view_step(piece: pieces.Piece, value: int, anchor: int) -> Callable[[list[Any]], None]:
    layout = piece.layouts[value]
    shape, strides = layout.shape, layout.strides
    distance = layout.offset - piece.layouts[anchor].offset if layout.elements else 0

    def run(values: list[Any]) -> None:
        base = values[anchor]
        values[value] = base.as_strided(shape, strides, base.storage_offset() + distance)

    return run


def kernel_step(piece: pieces.Piece, op: pieces.Operation, used: list[int], block: Any) -> Callable[[list[Any]], None]:
    call, operands, _ = op
    weight = operands[call.named["weight"].number] if call.name == "linear.default" else len(piece.weights)
    kernel = recorded_kernels.choose(call, block, piece.weights[weight] if weight < len(piece.weights) else None)
    if call.name.startswith(UNORDERED):
        kernel = deterministic(kernel)
    results = [
        (value - op.results.start, value, piece.layouts[value], piece.roots[value] == value, value in piece.written)
        for value in used
    ]
    ranges = [valid for valid in call.index_ranges if call.operands[valid.number].elements]

    def run(values: list[Any]) -> None:
        tensors = [values[i] for i in operands]
        for valid in ranges:
            tensors[valid.number] = clamp_index(tensors[valid.number], valid, call.name, values[RANGE_CHECKS])
        out = kernel(*tensors)
        for number, value, layout, is_new, is_written in results:
            tensor = out[number] if isinstance(out, (list, tuple)) else out
            if is_new:
                tensor = lay_out(tensor, layout, must_copy=is_written and shares_memory(tensor, tensors))
            values[value] = tensor

    if ranges or len(call.results) != 1 or call.results[0].alias is not None or used[0] in piece.written:
        return run
    return simple_step(kernel, operands, used[0], call.results[0].layout)


def deterministic(kernel: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the kernel with PyTorch's deterministic algorithms, which would slow down other operations."""
    # PyTorch would fill the memory that other threads allocate meanwhile, and race with their copies on other streams.
    torch._C._set_deterministic_fill_uninitialized_memory(False)

    def run(*tensors: Tensor) -> Any:
        with DETERMINISM:
            torch._C._set_deterministic_algorithms(True, warn_only=True)  # The public setter imports the compiler.
            try:
                return kernel(*tensors)
            finally:
                torch._C._set_deterministic_algorithms(False)

    return run


def simple_step(kernel: Any, operands: Sequence[int], value: int, layout: Layout) -> Callable[[list[Any]], None]:
    """Returns a faster step for the usual case: one new result that is never written into, and no indices."""
    dtype, shape, strides, _ = layout
    has_gaps = layout.extent != layout.elements
    # For one operand, itemgetter returns a sequence only if it is given a slice.
    first = operands[0] if operands else 0
    select = (
        operator.itemgetter(*operands)
        if len(operands) > 1
        else operator.itemgetter(slice(first, first + len(operands)))
    )

    def run(values: list[Any]) -> None:
        out = kernel(*select(values))
        if has_gaps or out.stride() != strides or out.shape != shape or out.dtype is not dtype or out.storage_offset():
            out = lay_out(out, layout, must_copy=False)
        values[value] = out

    return run


def clamp_index(index: Tensor, valid: IndexRange, name: str, checks: list[tuple[str, IndexRange, Tensor]]) -> Tensor:
    """Returns indices that are safe for a kernel, and appends a flag that is set if they differ from the given ones.

    An index out of range would end a CUDA context, and with it all sessions of the worker.
    """
    distinct = recorded_kernels.unexpand(index)
    safe = distinct.clamp(valid.first, valid.last)
    checks.append((name, valid, safe.ne(distinct).any()))
    return safe.expand(index.shape)


def shares_memory(tensor: Tensor, others: Sequence[Any]) -> bool:
    storage = tensor.untyped_storage()._cdata
    return any(isinstance(other, Tensor) and other.untyped_storage()._cdata == storage for other in others)


def lay_out(tensor: Tensor, layout: Layout, must_copy: bool) -> Tensor:
    """Returns a kernel's result with the graph's strides, on which later views rely. Gaps between elements are zero."""
    dtype, shape, strides, _ = layout
    if tensor.shape != shape or tensor.dtype != dtype:
        raise RefusedError(f"the graph states the result {layout}, but it is {calls.layout_of(tensor)}")
    if layout.extent != layout.elements:
        return recorded_kernels.zeros(layout, tensor.device).copy_(tensor)
    if must_copy or not layout.is_like(calls.layout_of(tensor)):
        return tensor.new_empty_strided(shape, strides).copy_(tensor)
    return tensor.as_strided(shape, strides)


EXECUTABLES: pieces.Cache[Executable] = pieces.Cache(8 << 20)  # sizes are characters of JSON


@functools.lru_cache(1 << 12)
def contiguous(dtype: torch.dtype, shape: tuple[int, ...]) -> Layout:
    strides = tuple(math.prod(n or 1 for n in shape[d + 1 :]) for d in range(len(shape)))
    return Layout(dtype, shape, strides, 0)


class Program(program.Block):
    """A recorded segment. One without a piece is only packed."""

    def __init__(self, segment: dict[str, Any], device: Any) -> None:
        super().__init__(segment, device)
        recorded = segment["recorded"]
        self.plain = tuple(contiguous(dtype, tuple(shape)) for dtype, (shape, _) in zip(self.dtypes, self.weights))
        self.input_bytes, self.output_bytes = tuple(recorded["inputs"]), recorded["output"]
        coded = frozenset({*self.layouts, *self.codes})
        self.setup = json.dumps([device.id, segment["kernels"], segment["roles"], segment["codes"]])
        self.executable = None
        self.bound: dict[tuple[int, int], list[Any]] = {}  # results of view_weights, by buffer and offset
        if recorded["piece"]:
            limits = pieces.Limits(self.plain, coded, self.input_bytes, self.output_bytes, segment["arena"])
            self.executable = self.load(recorded["piece"], limits)
        self.flops = self.executable.piece.flops if self.executable else 0
        self.temp = min(self.part_bytes(), 4 * segment["arena"])
        self.prepared = {i: self.load_preparation(i, text, coded) for i, text in recorded["prepare"]}
        # The size of the weight is an allowance for the temporaries of kernels.
        self.prepare_bytes = max((e.piece.peak_bytes + self.size(i) for i, e in self.prepared.items()), default=0)
        self.prepare_flops = sum(e.piece.flops for e in self.prepared.values())

    def load(self, text: str, limits: pieces.Limits) -> Executable:
        key = hashlib.sha256(text.encode()).digest(), limits, self.setup
        return EXECUTABLES.get(key, len(text), lambda: Executable(pieces.check(text, limits), self))

    def load_preparation(self, i: int, text: str, coded: frozenset[int]) -> Executable:
        """Returns the piece whose output replaces weight i. The agent accounts for its memory with prepare_bytes."""
        layout = self.plain[calls.integer(i, len(self.plain), "the index of a prepared weight")]
        executable = self.load(text, pieces.Limits(self.plain, coded, (), layout.end, calls.MAX_ELEMENTS))
        piece = executable.piece
        if i in coded or [piece.layouts[value].is_like(layout) for value, _ in piece.outputs] != [True]:
            raise RefusedError(f"the piece that prepares weight {i} must have the one output {layout}")
        return EXECUTABLES.get(
            (executable, i), len(text), lambda: Executable(pieces.overwrite_in_place(piece, i), self)
        )

    def part_bytes(self) -> int:
        """Returns the temporaries of the kernels that work in parts on this device."""
        if (
            self.codes.keys() - self.layouts.keys()
            or recorded_kernels.product_dtype(self.device, self.compute) != self.compute
        ):
            return 3 * emulation.PART_BYTES
        return attention.PART_BYTES if self.device.attention(self.compute) == "math" else 0

    def view_weights(self, packed: Tensor, executable: Executable | None = None) -> list[Any]:
        """Returns the weights in a packed block that a piece reads. The default is the segment's own piece."""
        executable = executable or self.executable
        if executable is None:
            raise ValueError("a segment of a block table cannot run without a graph")
        typed = {dtype: packed.view(dtype) for dtype in set(self.dtypes)}

        def weight(i: int) -> Any:
            if i in self.layouts or i in self.codes:
                return self.weight(packed, i)
            dtype, shape, strides, _ = self.plain[i]
            return typed[dtype].as_strided(
                shape, strides, typed[dtype].storage_offset() + self.weights[i][1] // dtype.itemsize
            )

        return [weight(i) for i in executable.piece.weights]

    def prepare(self, packed: Tensor, fresh: set[int]) -> None:
        """Overwrites the prepared weights among those that were just packed. The others were prepared before."""
        for i, executable in self.prepared.items():
            if i in fresh:
                executable.run(self.view_weights(packed, executable), (), packed[self.weights[i][1] :])

    def run(self, weights: Sequence[Any], bound: Sequence[Tensor], present: Container[Carried] = ()) -> None:
        """Computes the segment with a result of view_weights.

        bound has its inputs and its output, as flat uint8 tensors.
        """
        assert self.executable is not None
        self.executable.run(weights, bound[:-1], bound[-1], present)
