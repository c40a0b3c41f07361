# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the operations on tensors whose values are on the cluster.

An operation on real tensors alone is computed at once. An operation on a Remote is recorded and
returns a Remote. The model's Python runs in every step, except for the modules that reuse.py replays.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from numbers import Number
from typing import Any, Protocol

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from ...comfy_internals import boundary
from ..forwards.model_calls import ModelCall
from . import calls, graph, masks, reading, rewrites
from . import state as recording_state
from .ahead import is_equal
from .calls import Call, TensorType
from .graph import Graph, Input, Macro, Value, Weight
from .interfaces import Capture, ModuleCache, WeightFinder
from .refusal import Refused
from .tensors import (
    Remote,
    WrittenScalar,
    forbid_data_ptr,
    is_computed,
    make_wrapper,
    map_tensors,
    real_tensor,
    root_of,
    type_of,
    wrap,
)

log = logging.getLogger("distorch")
aten = torch.ops.aten

MAX_READS = 2  # of values in the middle of one call; each is a round trip that downloads all live values
MAX_CONSTANT_ELEMENTS = 16  # of a real tensor that may be part of a value that is made of weights
RETURN_SECONDS = 5.0  # that a thread waits for another one to stop recording; that one may be waiting for it
MIN_MERGED_BYTES = 1 << 12  # of an input; smaller ones cost little, and are often equal by chance
MAX_COMPARED_INPUTS = 4  # earlier inputs of the same type, with which a new one is compared
MAX_CACHED_CALLS = 1 << 14
LARGE_STATE_BYTES = 8 << 20  # state that returns to ComfyUI is logged from this size

_EMPTY = {id(op) for op in (aten.empty.memory_format, aten.empty_like.default, aten.new_empty.default)}
_EMPTY |= {id(aten.empty_strided.default), id(aten.new_empty_strided.default)}
_ZEROS = _EMPTY | {id(aten.zeros.default), id(aten.zeros_like.default), id(aten.new_zeros.default)}
_FILLS = {
    id(getattr(aten, name).default) for name in ("ones", "ones_like", "new_ones", "full", "full_like", "new_full")
}

_positions = itertools.count()
chosen: dict[tuple, Any] = {}  # the result of rewrites.choose, by the key that scan builds


class Backend(Protocol):
    """Computes graphs."""

    def compute(self, graph: Graph) -> list[torch.Tensor]:
        """Returns the bytes of each output, as a uint8 tensor that owns its storage."""


class DeferringBackend(Backend, Protocol):
    """A backend whose calls a scheduler may overlap."""

    def defer(self, function: Callable, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ModelCall:
        """Returns a call that its receiver records, sends and waits for."""


def scan(args: Iterable[Any], key: list[Any], tensors: list[torch.Tensor]) -> None:
    """Appends the tensors of arguments, and everything that the types of the results depend on."""
    for a in args:
        kind = type(a)
        if kind is Remote:
            tensors.append(a)
            key.append(a._type)
        elif kind is int or a is None:
            key.append(a)
        elif kind is list or kind is tuple:
            key.append("[")
            scan(a, key, tensors)
            key.append("]")
        elif isinstance(a, torch.Tensor):
            tensors.append(a)
            key.append(type_of(a))
        elif kind is float or kind is bool or kind is complex:
            key.append((repr(a),))  # 1, 1.0 and True are equal, and so are 0.0 and -0.0
        elif isinstance(a, Number):  # a NumPy scalar, which shortcuts.py sees before PyTorch converts it
            key.append((kind, repr(a)))
        else:
            key.append(None if kind is torch.Generator else a)


def remember(key: tuple, call: Any) -> None:
    """Adds an entry to chosen, which is cleared when it is full."""
    if len(chosen) >= MAX_CACHED_CALLS:
        chosen.clear()
    chosen[key] = call


def _holds_zeros(t: torch.Tensor) -> bool:
    """Returns whether a tensor's bytes are zero. Triton kernels and NumPy write without the dispatcher seeing it."""
    span = calls.Layout("uint8", (type_of(t).layout.bytes,), (1,), int(t.storage_offset()) * t.itemsize)
    with calls.unrecorded():
        return t.is_meta or not span.view(t.untyped_storage()).any()


def _hide_from_compiler(function: Callable) -> bool:
    """Has torch.compile skip a function and all that it calls. Returns False if this PyTorch cannot do that."""
    try:
        frames = torch._C._dynamo.eval_frame
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
    except AttributeError:
        return False
    return True


class _Storage:
    """What a recorder knows about a real storage since it was last written."""

    __slots__ = ("origin", "is_zero", "is_mask", "inputs")

    def __init__(self, origin: int, is_zero: bool, is_mask: bool):
        self.origin, self.is_zero = origin, is_zero
        self.is_mask = is_mask  # it began as a constant; planes of other data may be equal in only some steps
        self.inputs: dict[tuple[TensorType, int], Value] = {}  # by type and offset


class _Thread(threading.local):
    recorder: Recorder | None = None
    is_building_weights = False


thread = _Thread()


def current() -> Recorder:
    """Returns the recorder of this thread's innermost call, or OUTSIDE."""
    return thread.recorder or OUTSIDE


@contextlib.contextmanager
def building_weights() -> Iterator[None]:
    """Keeps the results of operations on weights remote in this thread, even if they have large real arguments.

    The results are persistent, so they belong to no call.
    """
    outer = thread.recorder, thread.is_building_weights
    thread.recorder, thread.is_building_weights = None, True
    try:
        with calls.unrecorded() if outer[0] else contextlib.nullcontext():
            yield
    finally:
        thread.recorder, thread.is_building_weights = outer


def _can_download(tensors: Sequence[torch.Tensor]) -> bool:
    """Returns whether all Remotes among tensors can be read without a forward on the cluster."""
    roots = [root_of(t) for t in tensors if type(t) is Remote]
    return all(root.owner is None for root in roots) and recording_state.downloads.can_download(
        reading.find_weights(roots)
    )


class Recorder(TorchDispatchMode):
    """Records one call in one thread. Without a backend it cannot read values."""

    def __init__(self, backend: Backend | None, outer: Recorder | None = None):
        super().__init__()
        self.backend, self.outer = backend, outer
        self.reads = 0
        self.depth = -1  # the length of PyTorch's stack of dispatch modes while this one is on top
        self.has_returned, self.has_ended = threading.Event(), threading.Event()  # the function, and the whole call
        self.observe: Callable[[int, torch.UntypedStorage], None] | None = None  # is told of every event
        self.pack_weights: WeightFinder | None = None
        self.module_cache: ModuleCache | None = None
        self.capture: Capture | None = None  # the running one
        self.ones: dict[torch.device, torch.Tensor] = {}  # the inputs that widening.py multiplies by
        self._events = 0
        self._first_position = next(_positions)
        self._made: list[weakref.ref] = []  # Remotes; the live ones are the outputs of the graph
        self._cyclic: list[Value] = []  # roots that their own writers refer to
        self._changed: list[Value] = []  # older persistent roots that this call wrote into
        self._storages: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()
        self._inputs: dict[TensorType, list[Value]] = {}  # the latest distinct ones
        # Real storages that a Remote was written into. Their bytes are stale until the graph is computed.
        self._written: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Returns whether PyTorch has to wrap __torch_dispatch__, which would take a sixth of the recording time."""
        return not (boundary.is_on(boundary.Feature.FAST_DISPATCH) and _hide_from_compiler(cls.__torch_dispatch__))

    def enter(self, function: Callable, /, *args: Any, **kwargs: Any) -> Any:
        """Calls a function with its operations sent to this recorder."""
        if self is OUTSIDE:
            return function(*args, **kwargs)
        # `with self` would also set global flags, which threads restore in the wrong order.
        torch._C._push_on_torch_dispatch_stack(self)
        depth, self.depth = self.depth, torch._C._len_torch_dispatch_stack()
        try:
            return function(*args, **kwargs)
        finally:
            self.depth = depth
            torch._C._pop_torch_dispatch_stack(None)

    def __torch_dispatch__(self, op: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if not types and not self._written:
            return self._compute_here(op, args, kwargs or {})
        return self.dispatch(op, args, kwargs)

    def dispatch(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any] | None) -> Any:
        """Records or computes an operation. This is the fast path, for arguments that are all in the graph."""
        key: list[Any] = [id(op)]
        tensors: list[Any] = []
        scan(args, key, tensors)
        if kwargs:
            key += kwargs
            scan(kwargs.values(), key, tensors)
        values, owner = [], None
        for t in tensors:
            if type(t) is not Remote:
                break
            value = t._value
            found = (value.base or value).owner
            if found is self:
                owner = self
            elif found is not None:
                break
            values.append(value)
        else:
            call = chosen.get(tuple(key))
            if type(call) is Call:
                return self.record(call, tensors, values, owner)
            if call is not None:
                return call(self, op, args, kwargs or {})
        return self._dispatch_mixed(op, args, kwargs or {}, tensors, key)

    def _dispatch_mixed(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any], tensors: list, key: list) -> Any:
        """Handles operations that are new, need a rewrite, or have real or computed arguments."""
        if self is OUTSIDE and op is aten.linear.default and type(args[1]) is Remote and args[0].dtype != args[1].dtype:
            # A node such as WanVideoNAG assumes the dtype that ComfyUI would choose on this PC,
            # and the cluster has its own.
            return self.dispatch(op, (args[0].to(args[1].dtype), *args[1:]), kwargs)
        if not any(self._is_pending(t) for t in tensors):
            if any(type(t) is Remote for t in tensors):
                return self._compute_on_computed(op, args, kwargs)
            return self._compute_here(op, args, kwargs)
        if any(type(t) is not Remote and torch._C._dispatch_keys(t).has(torch._C.DispatchKey.Python) for t in tensors):
            return NotImplemented  # another tensor subclass, such as a quantised weight, goes first
        if op is aten.resolve_neg.default:
            return self.read(args[0], "tolist or numpy")  # both call this, and then bypass the dispatcher
        if not all(self._is_usable(t) for t in tensors):
            if op.is_view and not args[0].is_inference() and type(args[0]) is not Remote:
                return op(*args, **kwargs)  # autograd accepts no Remote as a view of such a tensor
            return self.dispatch(op, map_tensors(self._make_usable, args), map_tensors(self._make_usable, kwargs))
        call = chosen.get(tuple(key))
        if call is None:
            try:
                call = rewrites.choose(op, args, kwargs, type_of)
            except Refused:
                # In a forward, another pack's kernel may compute every layer, which would download the whole model.
                is_download = (self is OUTSIDE or op.namespace == "aten") and _can_download(tensors)
                if is_download or "linalg_" in op.__name__:  # the decomposition of an activation counts as a read
                    return self.compute_from_values(op, args, kwargs)
                raise
            remember(tuple(key), call)
        if not isinstance(call, Call):
            return call(self, op, args, kwargs)
        if real := [tensors[i] for i in call.writes if type(tensors[i]) is not Remote]:
            if self is OUTSIDE:
                return self.compute_from_values(op, args, kwargs)
            for t in real:
                self._take_over(t)
            return self.dispatch(op, args, kwargs)
        if self is OUTSIDE and not call.writes and not thread.is_building_weights:
            # A node combines its own data with a weight. The result may be a latent, which has to be real.
            has_data = any(type(t) is not Remote and t.numel() > MAX_CONSTANT_ELEMENTS for t in tensors)
            if has_data and _can_download(tensors):
                return self.compute_from_values(op, args, kwargs)
        return self._record_mixed(call, tensors)

    def _is_pending(self, t: torch.Tensor) -> bool:
        """Returns whether a tensor's values are not in this process."""
        if type(t) is Remote:
            owner = root_of(t).owner
            return type(owner) is not torch.UntypedStorage or self._find_writer(owner) is not None
        return t.layout is torch.strided and self._find_writer(t.untyped_storage()) is not None

    def _find_writer(self, storage: torch.UntypedStorage) -> Recorder | None:
        """Returns the recorder of this thread whose graph writes into a real storage."""
        if self._written and storage in self._written:
            return self
        return self.outer and self.outer._find_writer(storage)

    def _is_usable(self, t: torch.Tensor) -> bool:
        """Returns whether a tensor is in this recorder's graph, or can be an input of it."""
        if type(t) is Remote:
            return root_of(t).owner in (self, None)
        return not self._is_pending(t) and not t.is_conj() and not t.is_neg()

    def _make_usable(self, t: torch.Tensor) -> torch.Tensor:
        if self._is_usable(t):
            return t
        real = real_tensor(t) if type(t) is Remote and is_computed(t) else t
        whole = None if type(real) is Remote else self._written.get(real.untyped_storage())
        if whole is None:
            return self.read(real, "an argument of another model").resolve_conj().resolve_neg()
        memory = self.dispatch(aten.view.dtype, (whole, t.dtype), None) if whole.dtype != t.dtype else whole
        return self.dispatch(aten.as_strided.default, (memory, t.shape[:], t.stride(), t.storage_offset()), None)

    def _record_mixed(self, call: Call, tensors: list) -> Any:
        found = self.pack_weights.find_operands(call, tensors) if self.pack_weights else {}
        values = [t._value if type(t) is Remote else found.get(i) or self._make_input(t) for i, t in enumerate(tensors)]
        is_persistent = all((v.base or v).owner is None for v in values)
        return self.record(call, tensors, values, None if is_persistent else self)

    def record(self, call: Call, tensors: list, values: list[Value], owner: Recorder | None) -> Any:
        """Records a call. owner is None if all its arguments are persistent."""
        if call.returns_self:
            return tensors[0]
        op = (next(_positions), call, values)
        if call.writes:
            for i in call.writes:
                self._add_writer(values[i].base or values[i], op, owner)
            return tensors[call.writes[0]] if len(call.results) < 2 else tuple(tensors[i] for i in call.writes)
        made = []
        for index, (of, alias) in enumerate(call.results):
            if alias is None:
                value = Value(of, op, index, None, owner)
            else:
                value = values[alias]
                if of is not value.type and of.layout != value.type.layout:
                    value = Value(of, op, index, value.base or value)
            t = make_wrapper(Remote, *of.arguments)
            forbid_data_ptr(t)
            t._value, t._type = value, of
            if self is not OUTSIDE:
                self._made.append(weakref.ref(t))
            if call.returned is torch.Tensor:
                return t
            made.append(t)
        return call.returned(made) if made else call.returned

    def record_macro(
        self, macro: Macro | None, function: Any, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> tuple[list[torch.Tensor], Macro | None]:
        """Records a function whose operations depend only on its arguments' types.

        Returns its results, and a macro with which the next call does not have to run the function.
        """
        args, kwargs = map_tensors(self._make_remote, (args, kwargs))
        values = [t._value for t in calls.tensors_in([args, list(kwargs.values())])]  # type: ignore[attr-defined]  # all are remote
        if macro is None or all((v.base or v).owner is None for v in values):
            since = next(_positions)
            results = calls.tensors_in(self.enter(function, *args, **kwargs))
            is_remote = all(type(t) is Remote for t in results)
            return results, graph.make_macro(values, [t._value for t in results], since) if is_remote else None  # type: ignore[attr-defined]
        for call, numbers in macro.steps:
            given = [values[i] for i in numbers]
            op = (next(_positions), call, given)
            for i in call.writes:
                self._add_writer(given[i].base or given[i], op, self)
            for index, (of, alias) in enumerate(() if call.writes else call.results):
                values.append(Value(of, op, index, None if alias is None else given[alias].base or given[alias], self))
        results = [wrap(values[i], values[i].type) for i in macro.outputs]
        self._made += map(weakref.ref, results)
        return results, macro

    def _make_remote(self, t: torch.Tensor) -> Remote:
        return t if type(t) is Remote else wrap(self._make_input(t), type_of(t))

    def _add_writer(self, root: Value, op: graph.Operation, owner: Recorder | None) -> None:
        if type(root.source) is Weight:
            raise Refused(f"a write into the weight {root.source.name}")
        if root.owner is self and not root.writers:
            self._cyclic.append(root)
        elif root.owner is None and owner is self:
            root.owner = self
            if type(root.source) is not tuple or root.source[0] < self._first_position:
                self._changed.append(root)
        root.writers += (op,)

    def move(self, t: Remote, clone: Call) -> Remote:
        """Returns a tensor on another device. A persistent one keeps its value, so that a weight stays a weight."""
        if root_of(t).owner is not None:
            return self._record_mixed(clone, [t])
        return wrap(t._value, calls.tensor_type(t._type.layout, clone.results[0][0].device))

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
        """Records target.copy_(source)."""
        if type(target) is not Remote:
            if self is OUTSIDE:
                return target.copy_(self.read(source, "copy_"))
            self._take_over(target)
            target = self._make_usable(target)
        value = target._value  # type: ignore[attr-defined]  # it is remote now
        made_by = value.source[1] if type(value.source) is tuple else None
        is_fresh = isinstance(made_by, Call) and made_by.name == "empty_like.default" and not value.writers
        if is_fresh and type(source) is Remote and type(source._value.source) is Weight:
            # This is how ComfyUI's cast_to moves a weight. It is recorded as the cast that one device would make.
            cast = self.dispatch(aten.to.dtype, (source, target.dtype, False, True), None)._value
            if cast.type.layout == value.type.layout and value.owner is None:
                value.source = (value.source[0], *cast.source[1:])
                return target
        key = (type_of(target), type_of(source))
        call = chosen.get(key) or Call(aten.copy_.default, (target, source), {}, type_of, target.device)
        chosen[key] = call
        return self._record_mixed(call, [target, source])

    def _compute_here(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Computes an operation on real tensors, and notes the storages that it made or changed."""
        if self.capture:
            self.capture.stop(f"{op.__name__} on real tensors")
        if self.pack_weights and (recorded := self.pack_weights.record_layer(op, args, kwargs)) is not None:
            return recorded
        out = op(*args, **kwargs)
        if self.pack_weights:
            self.pack_weights.follow(op, args, out)
        if self is OUTSIDE:
            return out
        if op._schema.is_mutable:
            for t in calls.written_tensors(op, args, kwargs):
                before = self._storages.get(t.untyped_storage()) if t.layout is torch.strided else None
                self.note(t, is_mask=before is not None and before.is_mask)
        elif type(out) is torch.Tensor and not op.is_view:
            if id(op) in _EMPTY:
                out.zero_()  # otherwise an input would contain accidental bytes
            self.note(out, id(op) in _ZEROS, id(op) in _FILLS)
        return out

    def _compute_on_computed(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if op is aten._has_compatible_shallow_copy_type.default:
            return type(args[0]) is type(args[1])
        out = self.compute_from_values(op, args, kwargs)
        if torch.Tag.inplace_view in op.tags:
            args[0].data = out
            return args[0]
        return out

    def compute_from_values(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Reads the arguments of an operation, and computes it here."""
        if any(type(t) is Remote and root_of(t).owner is None for t in calls.written_tensors(op, args, kwargs)):
            raise Refused(f"{op.__name__} on a tensor that is made of weights")
        read = functools.partial(self.read, reason=op.__name__)
        return self._compute_here(op, map_tensors(read, args), map_tensors(read, kwargs))

    def note(self, t: torch.Tensor, is_zero: bool = False, is_mask: bool = False) -> _Storage | None:
        """Counts an event: a real storage has new bytes. Equal calls have equal events, in the same order."""
        if t.layout is not torch.strided:
            return None
        storage = t.untyped_storage()
        self._events += 1
        known = self._storages[storage] = _Storage(self._events, is_zero, is_mask)
        if self.observe is not None and self.capture:
            self.capture.call_unwatched(self.observe, self._events, storage)
        elif self.observe is not None:
            self.observe(self._events, storage)
        return known

    def _make_input(self, t: torch.Tensor) -> Value:
        """Returns the value of a real tensor. It is a copy, because Python may change the tensor later."""
        value = self._find_or_copy_input(t)
        if self.capture:
            self.capture.add_input(t, value)
        return value

    def _find_or_copy_input(self, t: torch.Tensor) -> Value:
        of, offset, storage = type_of(t), int(t.storage_offset()), t.untyped_storage()
        known = None if self is OUTSIDE else self._storages.get(storage) or self.note(t)
        if known is not None and (value := known.inputs.get((of, offset))):
            return value
        if known is not None and known.is_zero and _holds_zeros(t):
            value = self._make_zeros(of)
        elif (
            known is not None
            and known.is_mask
            and not self.capture
            and (plane := masks.find_repeated_plane(t)) is not None
        ):
            single = wrap(self._find_or_copy_input(plane), type_of(plane))
            whole = self.dispatch(aten.repeat.default, (single, [*t.shape[:-2], 1, 1]), None)
            value = self.dispatch(aten.as_strided.default, (whole, of.layout.shape, of.layout.strides, 0), None)._value
        else:
            place = of.layout._replace(offset=offset)
            with calls.unrecorded():
                given = Input(calls.copy_bytes(storage, place), known.origin if known else None, place)
            value = self._merge_input(Value(of, given, owner=self)) if known else Value(of, given)
        if known is not None:
            known.inputs[of, offset] = value
        return value

    def _merge_input(self, value: Value) -> Value:
        """Returns an earlier input with the same bytes, or else the value itself.

        ComfyUI's language models build the same table of rotations in every layer. Each copy would be uploaded, and
        would cross every cut before its layer. A sampling's inputs stay apart, because its graphs and captures are
        reused in later steps, where they may differ.
        """
        if self.module_cache is not None or value.type.layout.bytes < MIN_MERGED_BYTES:
            return value
        earlier = self._inputs.setdefault(value.type, [])
        for other in earlier:
            if not other.writers and is_equal(other.source.data, value.source.data):
                return other
        earlier[:] = [value, *earlier[: MAX_COMPARED_INPUTS - 1]]
        return value

    def _make_zeros(self, of: TensorType) -> Value:
        """Records zeros instead of sending them. A video VAE pads with gigabytes of them."""
        layout, dtype = of.layout, calls.NAMED[of.layout.dtype]
        shape = layout.shape if layout == calls.contiguous_layout(layout.shape, dtype) else (layout.extent,)
        key = ("zeros", shape, dtype, of.device)
        call = chosen.get(key) or Call(
            aten.zeros.default, [shape], {"dtype": dtype, "device": of.device}, type_of, of.device
        )
        chosen[key] = call
        zeros = self.record(call, [], [], self)
        return self.dispatch(aten.as_strided.default, (zeros, layout.shape, layout.strides, 0), None)._value

    def _take_over(self, t: torch.Tensor) -> None:
        """Moves the whole storage of a real tensor into the graph, before a Remote is written into it."""
        storage = t.untyped_storage()
        if storage in self._written:
            return
        with calls.unrecorded():
            flat = calls.contiguous_layout((storage.nbytes() // t.itemsize,), t.dtype).view(storage)
        self._written[storage] = self.dispatch(aten.clone.default, (self._make_remote(flat),), None)
        del self._storages[storage]
        if type(t) is torch.Tensor and t.numel() == 1:
            t.__class__ = WrittenScalar

    def read(self, t: torch.Tensor, reason: str) -> torch.Tensor:
        """Returns a real tensor with the values of a tensor. If they are pending, the graph ends here."""
        if self.capture:
            self.capture.stop(f"a read of values (by {reason})")
        if type(t) is Remote:
            owner = root_of(t).owner
            if type(owner) is Recorder and self._is_inside(owner):
                owner._end_graph_early(reason)
            elif type(owner) is Recorder:  # state that the forward of another condition has left in the model
                if not owner.has_returned.wait(RETURN_SECONDS):
                    raise Refused("an operation on a tensor that another thread is recording")
                owner.has_ended.wait()
            if root_of(t).owner is None:
                return self._read_persistent(t, reason)
            t = real_tensor(t)
        if t.layout is torch.strided and (writer := self._find_writer(t.untyped_storage())):
            writer._end_graph_early(reason)
        return t

    def _is_inside(self, other: Recorder) -> bool:
        return self is other or self.outer is not None and self.outer._is_inside(other)

    def _end_graph_early(self, reason: str) -> None:
        self.reads += 1
        if self.reads > MAX_READS:
            raise Refused(f"a forward that reads computed values more than {MAX_READS} times (here by {reason})")
        if self.backend is None:
            raise Refused(f"a read of a computed value (by {reason}) while the forward is only traced")
        self.finish(*self.close())

    def _read_persistent(self, t: Remote, reason: str) -> torch.Tensor:
        """Returns a value that is made of weights. It is computed here if they can be downloaded."""
        weights = reading.find_weights([root_of(t)])
        name = weights[0].source.name if weights else ""
        if (
            not recording_state.downloads.can_download(weights)
            and sum(v.type.layout.bytes for v in weights) > reading.MAX_SMALL_BYTES
        ):
            raise Refused(f"code that reads the values of the weight {name} (by {reason})")
        if all(v.source.fetch for v in weights):
            return reading.compute(root_of(t), t._type, weights)
        if self is OUTSIDE:
            raise Refused(f"code that reads the values of the weight {name} (by {reason}) outside a model's forward")
        return self.read(self.pin(t), reason)

    def pin(self, t: torch.Tensor) -> torch.Tensor:
        """Returns a tensor that the graph will return: a copy of a persistent Remote, or any other tensor itself."""
        if type(t) is not Remote or root_of(t).owner is not None:
            return t
        pinned = self.dispatch(aten.clone.default, (t,), None)
        pinned._value.owner = self
        return pinned

    def live_tensors(self) -> list[Remote]:
        """Returns the Remotes that Python still holds, and whose values this recorder has yet to compute."""
        alive = [t for t in map(weakref.ref.__call__, self._made) if t is not None]
        self._made = list(map(weakref.ref, alive))  # a call asks several times
        return [t for t in alive if root_of(t).owner is self]

    def find_state(self, results: Iterable[Remote]) -> set[Value]:
        """Returns the roots of the live tensors that are neither results nor written back to real tensors."""
        return {root_of(t) for t in self.live_tensors()} - {root_of(t) for t in (*results, *self._written.values())}

    def close(self) -> tuple[Graph, list[Value]]:
        """Returns the graph of all that Python can still see, and the roots of its outputs."""
        live = self.live_tensors()
        if any(getattr(t, "_is_param", False) for t in live):
            raise Refused("a weight that is changed during a forward")
        roots = list(dict.fromkeys([root_of(t) for t in live] + self._changed))
        if self.pack_weights:
            self.pack_weights.seal()
        return self.module_cache.graphs.build(roots) if self.module_cache else graph.build(roots), roots

    def finish(self, recorded: Graph, roots: list[Value], results: Iterable[Remote] | None = None) -> None:
        """Computes a graph, and gives its outputs to the tensors that wait for them.

        results are what the call returns, so that any other output is state. None means that the call goes on.
        """
        assert self.backend is not None
        live, written = self.live_tensors(), [(s, root_of(t)) for s, t in self._written.items()]
        if results is not None:
            _log_state(sum(v.type.layout.bytes for v in self.find_state(results)) // LARGE_STATE_BYTES)
        with calls.unrecorded():
            for root, data in zip(roots, self.backend.compute(recorded) if roots else ()):
                root.owner = data.to(root.type.device).untyped_storage()
            for storage, root in written:
                flat = root.type.layout
                flat.view(storage).copy_(flat.view(root.owner))
                root.owner = storage
                self._forget(storage)
        for t in live:  # state that Python keeps must not keep the whole graph alive
            t._value = Value(t._type, None, owner=root_of(t).owner)
        for root in self._cyclic:
            root.writers = ()
        self._reset()

    def _forget(self, storage: torch.UntypedStorage) -> None:
        """Drops the copies of a storage that was written behind the back of the outer recorders."""
        self._storages.pop(storage, None)
        if self.outer is not None:
            self.outer._forget(storage)

    def abandon(self) -> None:
        """Ends a call without computing. The Remotes that Python keeps become persistent, so they stay usable."""
        for root in [root_of(t) for t in self.live_tensors()] + self._changed:
            root.owner = None
        self._reset()
        self.has_ended.set()

    def _reset(self) -> None:
        self._made, self._cyclic, self._changed, self.observe = [], [], [], None
        self._first_position = next(_positions)
        self._storages.clear()
        self._inputs.clear()
        self._written.clear()


OUTSIDE = Recorder(None)  # records outside any call, as loaders do; it keeps no state, and all its values persist


@functools.lru_cache(16)
def _log_state(units: int) -> None:
    """Logs each size of state once. A unit is LARGE_STATE_BYTES."""
    if units:
        log.info(
            "distorch: the model or a patch keeps about %d MB between steps, which travel to ComfyUI and back",
            units * LARGE_STATE_BYTES / 1e6,
        )
