# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tensors whose values are on the cluster."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from . import calls, recorder
from .calls import Layout, TensorType
from .graph import Value, Weight
from .refusal import Refused

ADDRESS = "a kernel that takes the address of a tensor (Triton or an extension)"

make_wrapper = torch.Tensor._make_wrapper_subclass
# C++ code then raises an error instead of reading a null pointer. Older versions of PyTorch lack it.
forbid_data_ptr = getattr(torch._C, "_set_throw_on_mutable_data_ptr", id)


class Remote(torch.Tensor):
    """A tensor without memory. After its value was computed, it forwards operations to the real tensor.

    Remotes are inference tensors, so that composite operations reach the recorder whole.
    """

    __slots__ = ("_value", "_type")
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    _value: Value
    _type: TensorType

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        with torch.inference_mode():
            return recorder.current().dispatch(op, args, kwargs)

    def _become(self, other: torch.Tensor) -> None:
        """Sets `data`, as Module.to does."""
        if not isinstance(other, Remote):
            of = calls.tensor_type(calls.layout_of(other), other.device)
            with torch.inference_mode():
                other = wrap(Value(of, None, owner=other.untyped_storage()), of)
        torch.Tensor.data.__set__(self, other)  # type: ignore[attr-defined]
        self._value, self._type = other._value, other._type

    data = property(torch.Tensor.detach, _become)

    def requires_grad_(self, requires_grad: bool = True) -> Remote:
        return self  # Parameter() asks for gradients, which a recorded model never has

    def data_ptr(self) -> int:
        if not is_computed(self):
            raise Refused(ADDRESS)
        return real_tensor(self).data_ptr()

    def __deepcopy__(self, memo: dict) -> torch.Tensor:
        with torch.inference_mode():
            twin = self.detach() if type(root_of(self).source) is Weight else self.clone()
        twin.__dict__.update(copy.deepcopy(self.__dict__, memo))
        return twin

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        return f"Remote({list(self.shape)}, {self.dtype})"


class WrittenScalar(torch.Tensor):
    """A real tensor of one element that a Remote was written into. torch.tensor([it]) must not read its old value."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]


def _reading(name: str) -> Callable:
    """Returns a Tensor method that first reads the tensor. The originals bypass the dispatcher."""

    def method(self: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        return getattr(torch.Tensor, name)(recorder.current().read(self, name.strip("_")), *args, **kwargs)

    return method


for _name in ("__float__", "__int__", "__index__", "__bool__", "__complex__"):
    setattr(WrittenScalar, _name, _reading(_name))
    setattr(Remote, _name, _reading(_name))
for _name in ("tolist", "numpy", "__array__", "__dlpack__", "__reduce_ex__"):
    setattr(Remote, _name, _reading(_name))


def wrap(value: Value, of: TensorType) -> Remote:
    """Returns a Remote for a value. The caller is in inference mode."""
    t = make_wrapper(Remote, *of.arguments)
    forbid_data_ptr(t)
    t._value, t._type = value, of
    return t


def root_of(t: Remote) -> Value:
    return t._value.base or t._value


def is_computed(t: Remote) -> bool:
    return type(root_of(t).owner) is torch.UntypedStorage


def real_tensor(t: Remote) -> torch.Tensor:
    """Returns the real tensor of a computed Remote."""
    with calls.unrecorded():
        return t._type.layout.view(root_of(t).owner)


def type_of(t: torch.Tensor) -> TensorType:
    """Returns the type that a tensor has in a graph. A real tensor becomes an input, whose offset is 0."""
    if type(t) is Remote:
        return t._type
    return _input_type(t.dtype, t.shape, t.stride(), t.device)


@functools.lru_cache(1 << 12)
def _input_type(dtype: torch.dtype, shape: torch.Size, strides: tuple[int, ...], device: torch.device) -> TensorType:
    return calls.tensor_type(Layout(str(dtype)[len("torch.") :], tuple(shape), strides, 0), device)


def map_tensors(function: Callable[[torch.Tensor], Any], value: Any) -> Any:
    """Applies a function to the tensors in nested lists, tuples and dicts. Unchanged containers are not copied."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if type(value) not in (list, tuple, dict):
        return value
    old = value.values() if type(value) is dict else value
    new = [map_tensors(function, v) for v in old]
    if all(a is b for a, b in zip(old, new)):
        return value
    return dict(zip(value, new)) if type(value) is dict else type(value)(new)
