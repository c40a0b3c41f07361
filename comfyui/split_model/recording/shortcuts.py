# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records frequent methods of Remote without PyTorch's dispatcher, which takes a third of an operation's time.

The first call with given argument types goes through the dispatcher. If that records exactly one operation on the
method's own tensors, later calls record the same operation directly. The graph is therefore the same either way.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch

from . import recorder, rewrites
from .calls import Call
from .recorder import Recorder, chosen, scan, thread
from .tensors import Remote

# Autocast changes none of these, and each returns the one result of its operation unchanged.
METHODS = (
    *("view", "reshape", "transpose", "permute", "unsqueeze", "squeeze", "movedim", "flatten", "expand", "to", "float"),
    *("__add__", "__radd__", "__sub__", "__mul__", "__rmul__", "__iadd__"),
)
_NO_SHORTCUT = object()

_count_dispatch_modes = torch._C._len_torch_dispatch_stack
_has_function_mode = torch._C._is_torch_function_mode_enabled


def install() -> None:
    """Replaces the methods of Remote."""
    for name in METHODS:
        setattr(Remote, name, _with_shortcut(name, getattr(torch.Tensor, name)))


def _with_shortcut(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
    def method(*args: Any, **kwargs: Any) -> Any:
        active = thread.recorder
        if active is not None:
            depth = active.depth
        elif thread.is_building_weights and torch.is_inference_mode_enabled():
            active, depth = recorder.OUTSIDE, 0
        else:
            return original(*args, **kwargs)
        if _count_dispatch_modes() != depth or _has_function_mode():
            return original(*args, **kwargs)  # another mode has to see the operation
        key: list[Any] = [name]
        tensors: list[Any] = []
        scan(args, key, tensors)
        if kwargs:
            key += kwargs
            scan(kwargs.values(), key, tensors)
        values, owner = [], None
        for t in tensors:
            if type(t) is not Remote:
                return original(*args, **kwargs)
            value = t._value
            found = (value.base or value).owner
            if found is active:
                owner = active
            elif found is not None:
                return original(*args, **kwargs)
            values.append(value)
        try:
            call = chosen.get(tuple(key))
        except TypeError:  # an argument such as a NumPy array cannot be hashed
            call = _NO_SHORTCUT
        if type(call) is Call:
            return active.record(call, tensors, values, owner)
        if call is rewrites.return_self:
            return args[0]
        if call is _NO_SHORTCUT:
            return original(*args, **kwargs)
        return _learn(active, tuple(key), tensors, lambda: original(*args, **kwargs))

    method.__name__ = name
    return method


def _learn(active: Recorder, key: tuple[Any, ...], tensors: list[Any], run: Callable[[], Any]) -> Any:
    """Returns the result of a method, and remembers the operation that the dispatcher has made of it."""
    seen: list[tuple[Any, list[Any], Any]] = []  # the call, its tensors and its result
    learner = threading.get_ident()

    def dispatch(op: Any, args: Sequence[Any], kwargs: dict[str, Any] | None) -> Any:
        result = Recorder.dispatch(active, op, args, kwargs)
        if threading.get_ident() != learner:  # all threads share recorder.OUTSIDE
            return result
        op_key: list[Any] = [id(op)]
        given: list[Any] = []
        scan(args, op_key, given)
        op_key += kwargs or ()
        scan((kwargs or {}).values(), op_key, given)
        seen.append((chosen.get(tuple(op_key)), given, result))
        return result

    if active.__dict__.setdefault("dispatch", dispatch) is not dispatch:  # another method is being learned
        return run()
    try:
        out = run()
    finally:
        del active.__dict__["dispatch"]
    call, given, result = seen[0] if len(seen) == 1 else (None, [], None)
    is_plain = type(call) is Call or call is rewrites.return_self
    is_same = result is out and list(map(id, given)) == list(map(id, tensors))
    recorder.remember(key, call if is_plain and is_same else _NO_SHORTCUT)
    return out
