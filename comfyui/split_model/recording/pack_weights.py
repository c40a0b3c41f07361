# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns the weights that other packs load themselves into weights of a graph.

A real tensor is a weight if it is a Parameter, or if it is older than the call and a layer reads it as its weight.
Casts and scaled copies of such a tensor count too. How long a tensor has been constant does not count, so conditioning,
masks and hints remain inputs. A wrong choice costs time, and never changes the result: see snapshots.py.

A plain matrix in a product may be a weight or belong to the prompt. An adapter has many of one shape, and a prompt has
few. So after a call with few of a shape, new matrices that share a side with them are inputs.
"""

from __future__ import annotations

import collections
import contextlib
import threading
import weakref
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from ... import wire
from ...cluster.endpoint import uploads
from . import blobs, calls, checksums, dirty_flags, snapshots
from . import state as recording_state
from .calls import Call
from .graph import Input, Value
from .recorder import Recorder
from .refusal import Refused
from .snapshots import Snapshot
from .tensors import Remote, root_of, type_of, wrap

aten = torch.ops.aten

MAX_CONSTANT_ELEMENTS = 1 << 10  # of a plain tensor that stays an input, such as the kernel of a blur
MAX_CHANGING_BYTES = 64 << 20  # of the changed weights of a call that become inputs; the others are uploaded again
MAX_PROMPT_MATRICES = 8  # of one call
MAX_BLOCK_BYTES = 64 << 20  # of consecutive weights that the planner places together
MIN_SPILLED_BYTES = 16 << 20  # of an uploaded file whose copy leaves the RAM
MIN_BLOCKS = 8  # of one upload; the coordinator joins blocks that are much smaller than the model's

_LAYERS = {"linear", "convolution", *(f"conv{kind}{n}d" for kind in ("", "_transpose") for n in (1, 2, 3))}
_NORMS = {"layer_norm", "native_layer_norm", "group_norm", "native_group_norm", "rms_norm", "batch_norm"}
_PRODUCTS = {"matmul", "mm", "addmm", "einsum"}
_CASTS = {"to", "_to_copy", "type_as", "clone", "contiguous"}
_SCALINGS = {"add", "add_", "sub", "sub_", "mul", "mul_", "div", "div_"}
_PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)

_Checksums = weakref.WeakKeyDictionary[torch.UntypedStorage, dict[Hashable, Hashable]]  # by storage and view


class _Thread(threading.local):
    computes_locally = False


_thread = _Thread()


@contextlib.contextmanager
def computing_locally() -> Iterator[None]:
    """Has ComfyUI compute the layers that this thread calls on real tensors."""
    outer, _thread.computes_locally = _thread.computes_locally, True
    try:
        yield
    finally:
        _thread.computes_locally = outer


class History:
    """The weights of the earlier calls of one run."""

    def __init__(self, moves_layers: bool = False):
        """With moves_layers, a layer is recorded even if its input is real, as that of a local ControlNet is."""
        self.moves_layers, self.has_moved_layers = moves_layers, False
        self.is_stepping = False  # layers that prepare the conditioning run only once, so they are not moved
        self.keys: set[Hashable] = set()  # the id of each Parameter, and the type of each plain tensor
        self.may_guess = True  # no weight on a GPU has changed
        self.checksums: _Checksums = weakref.WeakKeyDictionary()  # of the weights on a GPU


class _Source(NamedTuple):
    """The older tensor that a storage's values come from."""

    dtype: torch.dtype
    parameter: int = 0  # its id if it is a Parameter whose values were only cast


class _Guess(NamedTuple):
    """A use of a weight on a GPU, which counts as unchanged until its checksum is read."""

    use: int  # its index
    memory: torch.Tensor
    sums: torch.Tensor


class Finder:
    """Finds the weights among the real tensors of one recorded call."""

    def __init__(
        self, recorder: Recorder, history: History, sides: set[int], send: blobs.Sender, on_change: Callable[[], object]
    ):
        """sides has the side lengths of the matrices that may belong to a prompt. It gets those of this call.

        on_change is called when new values replace uploaded ones, which no plan has to hold any longer.
        """
        self._recorder, self._history, self._send, self._on_change = recorder, history, send, on_change
        # By storage. None marks values that are no weights. An absent storage is older than the call.
        self._sources: weakref.WeakKeyDictionary[torch.UntypedStorage, _Source | None] = weakref.WeakKeyDictionary()
        self._uses: list[tuple[Value, Snapshot]] = []
        self._keys: set[Hashable] = set()
        self._changing_bytes = 0
        self._guesses: dict[torch.UntypedStorage, list[_Guess]] = {}
        self._seen: _Checksums = weakref.WeakKeyDictionary()  # for later calls, so that no guess holds a temporary
        self._sides = sides
        self._matrices: set[Snapshot] = set()  # the plain matrices of products that are weights
        self._prompt_matrices: set[Hashable] = set()  # the checksums of those that are inputs

    def follow(self, op: Any, args: Sequence[Any], out: Any) -> None:
        """Notes the source of the result of an operation that ComfyUI has computed."""
        if op._schema.is_mutable:
            for t in calls.tensors_in([args[0] if out is None else out]):
                if t.layout is torch.strided and (memory := dirty_flags.find_memory(t)):
                    memory.recorded_writes += 1
            if self._history.checksums and _is_candidate(out):  # ComfyUI casts offloaded weights into one buffer
                self._history.checksums.pop(out.untyped_storage(), None)
        if not _is_candidate(out):
            return
        name, storage = op.overloadpacket.__name__, out.untyped_storage()
        given = [t for t in args[name == "copy_" : 2] if _is_candidate(t)]
        if op.is_view and given and given[0].untyped_storage() is storage:
            source = self._find_source(given[0])
            if source is not None and not source.parameter and given[0].dim() > 2 and len(given[0]) == 1:
                source = None  # a part of a batch, such as conditioning[0]
        elif given and (name in _CASTS or name == "copy_") and given[0].numel() == out.numel():
            source = self._find_source(given[0])
        elif name in _SCALINGS:
            whole = [self._find_source(t) for t in given if t.numel() == out.numel()]
            source = _Source(out.dtype) if whole and all(whole) else None
        else:
            source = None
        self._sources[storage] = source

    def record_layer(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Records an operation on real tensors if it is a layer with a weight. Otherwise it returns None."""
        if self._guesses and op._schema.is_mutable:  # a wrong guess needs the values from before the write
            written = [t for t in calls.written_tensors(op, args, kwargs) if t.layout is torch.strided]
            if any(t.untyped_storage() in self._guesses for t in written):
                self._verify_guesses()
        name = op.overloadpacket.__name__
        if name not in _LAYERS and name not in ("matmul", "mm") or op.namespace != "aten":
            return None
        if not (self._history.moves_layers and self._history.is_stepping) or _thread.computes_locally:
            return None
        if op._schema.is_mutable or any(type(t) not in _PLAIN_TYPES for t in calls.tensors_in(args)):
            return None
        value = self._make_weight(args[1], name in _LAYERS and args[1].numel() > MAX_CONSTANT_ELEMENTS)
        if value is None:
            return None
        self._history.has_moved_layers = True
        return self._recorder.dispatch(op, (args[0], wrap(value, type_of(args[1])), *args[2:]), kwargs)

    def find_operands(self, call: Call, tensors: Sequence[torch.Tensor]) -> dict[int, Value]:
        """Returns the values of the real tensors of a call that are weights, by their index."""
        found: dict[int, Value] = {}
        for i, t in enumerate(tensors):
            if type(t) is Remote or any(alias == i for _, alias in call.results):
                continue
            is_large = bool(found) or t.numel() > MAX_CONSTANT_ELEMENTS  # a bias follows its weight
            is_product = call.name.partition(".")[0] in _PRODUCTS
            if value := self._make_weight(t, is_large and _is_weight_operand(call, tensors, i), is_product):
                found[i] = value
        return found

    def seal(self) -> None:
        """Uploads the new weights, and gives all values their files."""
        if not self._uses:
            return
        self._verify_guesses()
        with recording_state.snapshots.lock, calls.unrecorded():
            files = {s.file: recording_state.brought_files.find(s.file) for _, s in self._uses}
            if new := list(dict.fromkeys(s for _, s in self._uses if files[s.file] is None)):
                files.update(_upload(new, self._send))
                if self._changing_bytes > MAX_CHANGING_BYTES:
                    self._on_change()
            for value, snapshot in self._uses:
                file = files[snapshot.file]
                assert file is not None
                value.source = file.describe(snapshot.name)
            self._history.keys |= self._keys
            self._history.checksums.update(self._seen)
            counts = collections.Counter(s.data.shape for s in self._matrices)
            self._sides.update(*(shape for shape, count in counts.items() if count <= MAX_PROMPT_MATRICES))
        self._uses = []

    def abandon(self) -> None:
        """Turns the weights of a failed call into inputs, because Python may have kept values that read them."""
        with contextlib.suppress(Refused):
            self._verify_guesses()
        with calls.unrecorded():
            for value, snapshot in self._uses:
                data = snapshot.data.to(calls.NAMED[value.type.layout.dtype]).view(-1).view(torch.uint8)
                value.source = Input(data, None, value.type.layout)

    def _guess_snapshot(self, memory: torch.Tensor) -> Snapshot | None:
        """Returns the snapshot that a tensor on a GPU had before, and queues its checksum.

        Waiting for each of thousands of checksums would take longer than a step, above all on a GPU that computes it.
        """
        storage = memory.untyped_storage()
        if snapshot := recording_state.snapshots.by_checksum.get(
            self._history.checksums.get(storage, {}).get(dirty_flags.describe_view(memory))
        ):
            guess = _Guess(len(self._uses), memory, checksums.start_checksum(memory))
            self._guesses.setdefault(storage, []).append(guess)
        return snapshot

    def _verify_guesses(self) -> None:
        """Gives each wrong guess its true values. The forward that was sent ahead then differs, and is repeated."""
        guesses, self._guesses = [guess for listed in self._guesses.values() for guess in listed], {}
        if not guesses:
            return
        with recording_state.snapshots.lock, calls.unrecorded():
            found = checksums.finish_checksums([g.memory for g in guesses], [g.sums for g in guesses])
            for (use, memory, _), checksum in zip(guesses, found):
                value, guessed = self._uses[use]
                if checksum == guessed.checksum:
                    continue
                if checksums.compute_checksum(memory) != checksum:
                    raise Refused(f"a kernel that rewrites a weight of shape {list(memory.shape)} during a forward")
                self._history.may_guess = False
                self._changing_bytes += memory.nbytes
                self._uses[use] = (
                    value,
                    recording_state.snapshots.by_checksum.get(checksum)
                    or Snapshot(memory, guessed.data.dtype, checksum),
                )

    def _find_source(self, t: torch.Tensor) -> _Source | None:
        if type(t) is torch.nn.Parameter:
            return _Source(t.dtype, id(t))
        return self._sources.get(t.untyped_storage(), _Source(t.dtype))

    def _admit_prompt_matrix(self, memory: torch.Tensor, checksum: Hashable) -> bool:
        """Returns whether a matrix with new values is taken for a part of the prompt, and counts it if so."""
        fits = (
            len(self._prompt_matrices) < MAX_PROMPT_MATRICES
            and self._changing_bytes + memory.nbytes <= MAX_CHANGING_BYTES
        )
        if fits and checksum not in self._prompt_matrices and not self._sides.isdisjoint(memory.shape):
            self._prompt_matrices.add(checksum)
            self._changing_bytes += memory.nbytes
        return checksum in self._prompt_matrices

    def _make_weight(self, t: torch.Tensor, is_weight_operand: bool, is_product: bool = False) -> Value | None:
        """Returns the value of a real tensor as a weight, or None if it is to be an input."""
        source = self._find_source(t) if _is_candidate(t) else None
        if source is None or not (source.parameter or is_weight_operand):
            return None
        of = type_of(t)
        if of.layout.extent < t.numel() or t.dtype not in wire.FILE_NAMES or t.is_meta or t.is_conj() or t.is_neg():
            return None
        with recording_state.snapshots.lock, calls.unrecorded():
            memory, key = _view_memory(t), source.parameter or (t.dtype, t.shape)
            may_guess = self._history.may_guess and checksums.is_asynchronous(t)
            guessed = self._guess_snapshot(memory) if may_guess else None
            checksum = guessed.checksum if guessed else checksums.compute_checksum(memory)
            snapshot = recording_state.snapshots.by_checksum.get(checksum)
            is_matrix = is_product and not source.parameter
            if snapshot is None and is_matrix and self._admit_prompt_matrix(memory, checksum):
                return None
            if snapshot is None and key in self._history.keys:  # it may change in every step
                self._changing_bytes += memory.nbytes
                if self._changing_bytes <= MAX_CHANGING_BYTES:
                    return None
            snapshot = snapshot or Snapshot(memory, source.dtype, checksum)
            if may_guess:
                self._seen.setdefault(memory.untyped_storage(), {})[dirty_flags.describe_view(memory)] = checksum
        stored = calls.tensor_type(calls.contiguous_layout(memory.shape, t.dtype), t.device)
        value = Value(stored, None, owner=self._recorder)
        self._uses.append((value, snapshot))
        self._keys.add(key)
        if is_matrix:
            self._matrices.add(snapshot)
        if stored.layout == of.layout:
            return value
        view = (wrap(value, stored), of.layout.shape, of.layout.strides, 0)
        return self._recorder.dispatch(aten.as_strided.default, view, None)._value


def _is_candidate(t: Any) -> bool:
    return type(t) in _PLAIN_TYPES and t.layout is torch.strided and t.numel() > blobs.MAX_SMALL_ELEMENTS


def _is_weight_operand(call: Call, tensors: Sequence[torch.Tensor], index: int) -> bool:
    """Returns whether a call reads one of its tensors in the place of a weight."""
    name, t = call.name.partition(".")[0], tensors[index]
    if name in _LAYERS or name in _NORMS:
        return index > 0
    if t.dim() != 2 or 1 in t.shape:
        return False
    weights = [other for other in tensors if type(other) is Remote and root_of(other).owner is None]
    if name in _SCALINGS:  # a difference that is added to a weight of the cluster
        return any(weight.shape == t.shape for weight in weights)
    return name in _PRODUCTS and not weights or name == "embedding" and index == 0


def _view_memory(t: torch.Tensor) -> torch.Tensor:
    """Returns a contiguous view of the memory that a tensor spans. A transposed matrix stays a matrix."""
    t = t.detach()
    ordered = t if t.is_contiguous() else t.permute(sorted(range(t.dim()), key=t.stride, reverse=True))
    return ordered if ordered.is_contiguous() else t.as_strided((calls.layout_of(t).extent,), (1,))


def _upload(new: list[Snapshot], send: blobs.Sender) -> dict[str, blobs.BroughtFile]:
    """Uploads snapshots, and returns their files by name. Names follow the order of use, so a restart repeats them."""
    named, size = {}, 0
    block_bytes = min(MAX_BLOCK_BYTES, sum(s.data.nbytes for s in new) // MIN_BLOCKS)
    for i, snapshot in enumerate(new):
        named[f"pack.{size // block_bytes}.w{i}"] = snapshot
        size += snapshot.data.nbytes
    files = [blobs.BroughtFile(part) for part in uploads.split({name: s.data for name, s in named.items()})]
    send(files)
    files = [recording_state.brought_files.register(file) for file in files]
    for file in files:
        for name in file.tensors:
            named[name].file, named[name].name = file.name, name
            file.snapshots.append(named[name])
        if file.size >= MIN_SPILLED_BYTES:
            recording_state.snapshots.spiller.submit(snapshots.spill, file, named)
    return {file.name: file for file in files}
