# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses how an operation is recorded: as a call, or by a rewrite into other operations.

A rewrite is called with the recorder, the operation and its arguments, and returns the operation's result.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from typing import Any

import torch

from . import calls
from .calls import Call, TensorType
from .graph import Macro
from .interfaces import Recorder
from .refusal import Refused

aten = torch.ops.aten
Rewrite = Callable[[Recorder, Any, Sequence[Any], dict[str, Any]], Any]
TypeOf = Callable[[torch.Tensor], TensorType]

_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_NEEDS_VALUES = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output, torch.Tag.nondeterministic_seeded}
_CASTS = ("to.dtype", "to.device", "to.dtype_layout", "_to_copy.default")
_DROPOUTS = ("dropout", "dropout_", "feature_dropout", "feature_dropout_", "alpha_dropout")
_MASK_DTYPES = (torch.bool, torch.uint8)


def choose(op: Any, args: Sequence[Any], kwargs: dict[str, Any], type_of: TypeOf) -> Call | Rewrite:
    """Returns the call or the rewrite for an operation. It depends on the types of the tensors, not their values."""
    if op.namespace != "aten":
        return _EagerForm(op)
    name, packet = op.__name__, op.overloadpacket.__name__
    if rewrite := _BY_NAME.get(packet) or _BY_NAME.get(name):
        return rewrite
    if packet in _DROPOUTS and not (args[1] and args[2]):
        return return_self
    if packet in ("index", "index_put_", "index_put") and _needs_nonzero(packet, args):
        return _replace_masks
    if torch.Tag.inplace_view in op.tags:
        return _change_layout
    if name in _CASTS:
        return _choose_cast(op, args, kwargs, type_of)
    is_allowed = name in calls.allowed_operations()
    fallback = _decompose if torch._C._dispatch_has_kernel_for_dispatch_key(op.name(), _COMPOSITE) else None
    if not is_allowed and _NEEDS_VALUES.intersection(op.tags):
        return fallback or _compute_from_values
    try:
        call = Call(op, args, kwargs, type_of, _result_device(args, kwargs))
    except RuntimeError as e:  # the arguments are wrong, or the results depend on values
        if fallback is None and not isinstance(e, NotImplementedError):
            raise
        return fallback or _compute_from_values
    tensors = calls.tensors_in([args, list(kwargs.values())])
    views = [alias is not None for _, alias in call.results]
    if fallback and not call.writes and any(views) and not (all(views) and len(tensors) == 1):
        return fallback  # in a graph, a call that makes views has one tensor and makes nothing else
    is_idle = not call.writes and all(alias == 0 and of is type_of(tensors[0]) for of, alias in call.results)
    if is_allowed or is_idle:
        return call
    if fallback is None and packet.endswith("_") and name.replace("_.", ".") in calls.allowed_operations():
        return _write_by_copy
    if fallback is None:
        raise Refused(f"the operation aten.{name}")
    return fallback


def _result_device(args: Sequence[Any], kwargs: dict[str, Any]) -> torch.device:
    """Returns the device that is asked for, or else the first one of a tensor that is not the CPU."""
    given = [*args, *kwargs.values()]
    asked = [a for a in given if isinstance(a, torch.device)]
    return next(iter(asked + [t.device for t in calls.tensors_in(given) if t.device != calls.CPU]), calls.CPU)


def _choose_cast(op: Any, args: Sequence[Any], kwargs: dict[str, Any], type_of: TypeOf) -> Call | Rewrite:
    """Returns one form for all spellings of a cast, which names no device."""
    named = {**{p.name: a for p, a in zip(op._schema.arguments, args)}, **kwargs}
    source = type_of(args[0])
    device = calls.tensor_type(source.layout, named.get("device") or source.device).device
    options = {}
    if named.get("memory_format") not in (None, torch.preserve_format):
        options["memory_format"] = named["memory_format"]
    if named.get("dtype") not in (None, args[0].dtype):
        return Call(aten._to_copy.default, args[:1], {"dtype": named["dtype"], **options}, type_of, device)
    copy = Call(aten.clone.default, args[:1], options, type_of, device)
    if named.get("copy") or op is aten._to_copy.default or options and not copy.is_copy:
        return copy
    if device == source.device:
        return return_self
    return lambda recorder, op, args, kwargs: recorder.move(args[0], copy)


def return_self(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    return args[0]


def _cast_like(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Rewrites type_as and to(other), so that the result does not depend on the other tensor."""
    return recorder.dispatch(aten.to.device, (args[0], args[1].device, args[1].dtype, *args[2:]), kwargs)


def _decompose(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Records the parts of a composite operation. op.decompose may choose a Python form with other rounding."""
    if recorder.capture and op is aten.tensor_split.tensor_indices_or_sections:
        recorder.capture.stop("a split at the values of a tensor")  # the kernel reads them without the dispatcher
    return recorder.enter(op._op_dk, _COMPOSITE, *args, **kwargs)


def _compute_from_values(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    return recorder.compute_from_values(op, args, kwargs)


def _change_layout(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Rewrites operations such as unsqueeze_, which change a tensor's layout and not its memory."""
    name = "transpose.int" if op is aten.transpose_.default else op.__name__.replace("_.", ".")
    view = calls.find_operation(name)
    if view is None or not view.is_view:
        raise Refused(f"the operation aten.{op.__name__}")
    args[0].data = recorder.dispatch(view, args, kwargs)
    return args[0]


def _write_by_copy(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    result = recorder.dispatch(calls.find_operation(op.__name__.replace("_.", ".")), args, kwargs)
    return recorder.dispatch(aten.copy_.default, (args[0], result), {})


def _draw_like(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Draws random numbers with ComfyUI's generator. They depend only on the tensor's layout."""
    like = args[0]
    real = torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=like.device)
    drawn = recorder.dispatch(op, (real, *args[1:]), kwargs)
    return recorder.dispatch(aten.copy_.default, (like, drawn), {}) if op._schema.is_mutable else drawn


def _needs_nonzero(packet: str, args: Sequence[Any]) -> bool:
    """Returns whether an indexing operation has masks. Workers take only one mask that is set to one number."""
    if packet == "index_put_" and len(args) == 3 and len(args[1]) == 1 and args[2].dim() == 0:
        return False
    return any(i is not None and i.dtype in _MASK_DTYPES for i in args[1])


def _replace_masks(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    indices: list[Any] = []
    for i in args[1]:
        is_mask = i is not None and i.dtype in _MASK_DTYPES
        indices += recorder.read(i, "a mask").nonzero().unbind(1) if is_mask else [i]
    return recorder.dispatch(op, (args[0], indices, *args[2:]), kwargs)


def _fill_by_index(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Rewrites index_fill, which PyTorch uses for x[:, indices] = number."""
    t, dim, indices, value = args
    if not isinstance(value, torch.Tensor):
        value = torch.full((), value, dtype=t.dtype, device=t.device)
    put = aten.index_put_.default if op._schema.is_mutable else aten.index_put.default
    return recorder.dispatch(put, (t, [None] * (dim % t.dim()) + [indices], value), {})


def _conjugate(recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Rewrites conj, whose lazy result no layout describes."""
    return recorder.dispatch(aten.conj_physical.default, args, {}) if args[0].is_complex() else args[0]


class _EagerForm:
    """Records a kernel of comfy-kitchen in its form that consists of ATen operations. Refuses other kernels.

    An instance serves arguments of the same types. It runs the form's Python once, and then repeats its operations.
    """

    def __init__(self, op: Any):
        name = op.overloadpacket.__name__
        eager = importlib.import_module("comfy_kitchen.backends.eager") if op.namespace == "comfy_kitchen" else None
        # The in-place forms compare addresses, so the plain form is recorded and copied.
        self._function: Any = getattr(eager, name.removesuffix("_"), None)
        self._is_in_place = name.endswith("_")
        if self._function is None:
            raise Refused(f"the kernel {op.namespace}::{name}, which is not part of PyTorch,")
        self._macro: Macro | None = None

    def __call__(self, recorder: Recorder, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if op._schema.is_mutable and not self._is_in_place:  # It has an argument out. A macro would omit that write.
            return recorder.enter(self._function, *args, **kwargs)
        results, self._macro = recorder.record_macro(self._macro, self._function, args, kwargs)
        if not self._is_in_place:
            return results[0] if len(results) == 1 else tuple(results)
        for target, result in zip(calls.written_tensors(op, args, kwargs), results):
            recorder.dispatch(aten.copy_.default, (target, result), {})
        return None


_BY_NAME: dict[str, Rewrite] = {
    **dict.fromkeys(("type_as", "to.other"), _cast_like),
    **dict.fromkeys(("expand_as", "view_as", "reshape_as"), _decompose),  # the other tensor only gives a shape
    **dict.fromkeys(("rand_like", "randn_like", "randint_like", "normal_", "uniform_", "exponential_"), _draw_like),
    **dict.fromkeys(("detach_", "pin_memory", "_pin_memory", "lift_fresh"), return_self),
    **dict.fromkeys(("conj", "_conj"), _conjugate),
    **dict.fromkeys(("index_fill", "index_fill_"), _fill_by_index),
    "copy_": lambda recorder, op, args, kwargs: recorder.copy(args[0], args[1]),
    "is_pinned": lambda recorder, op, args, kwargs: False,
    "record_stream": lambda recorder, op, args, kwargs: None,
    "_has_compatible_shallow_copy_type": lambda recorder, op, args, kwargs: type(args[0]) is type(args[1]),
}
