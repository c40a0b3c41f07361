# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reuses the recorded operations of a model's modules in later steps and prompts.

The unit is the outermost call of a module that can be captured, such as a U-Net's transformer. The code around it runs
in every step, with all patches. Each replay first checks the module's arguments, state and code (see guards.py).
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch

from ...comfy_internals import boundary
from . import guards
from . import state as recording_state
from .capture import Capture, Replay
from .graph import GraphCache
from .guards import StateSnapshot, Unguardable
from .recorder import Recorder, thread
from .tensors import Remote, type_of

log = logging.getLogger("distorch")

MAX_VARIANTS = 16  # of one module's arguments, such as conditions and sizes
# Ordinary calls before each attempt to capture, which costs more than recording. The first is 1, so that a first step
# is not delayed and arguments that never repeat are never captured.
BACKOFF_CALLS = (1, 64, 512)
MIN_USEFUL_REPLAYS = 2  # of a capture, which reset the backoff

Runner = Callable[..., Any]

_call_module: Any = getattr(torch.nn.Module, "_call_impl", None)  # without it, the feature is off


class ModuleCalls:
    """Replaces PyTorch's Module._call_impl while any recorder uses a cache."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards _recorders and the replacement
        self._recorders: set[Recorder] = set()

    @contextlib.contextmanager
    def intercepted_for(self, active: Recorder) -> Iterator[None]:
        modules: Any = torch.nn.Module
        with self._lock:
            self._recorders.add(active)
            if modules._call_impl is _call_module:
                modules._call_impl = _intercept
        try:
            yield
        finally:
            with self._lock:
                self._recorders.discard(active)
                if not self._recorders and modules._call_impl is _intercept:
                    modules._call_impl = _call_module


class _Variant:
    """The calls of one module with equally described arguments."""

    __slots__ = ("replay", "replays", "attempts", "calls")

    def __init__(self) -> None:
        self.replay: Replay | None = None
        self.attempts = 0
        self.replays = self.calls = 0  # since the last attempt

    def count_call(self) -> bool:
        """Counts a call that cannot be replayed, and returns whether to capture it."""
        if self.replays >= MIN_USEFUL_REPLAYS:
            self.attempts = 0
        self.calls += 1
        if self.calls <= BACKOFF_CALLS[min(self.attempts, len(BACKOFF_CALLS) - 1)]:
            return False
        self.attempts, self.replays, self.calls = self.attempts + 1, 0, 0
        return True


class _Entry:
    """The variants of one module. All their replays belong to state, which keeps the module and so its id alive."""

    __slots__ = ("state", "variants")

    def __init__(self) -> None:
        self.state: StateSnapshot | None = None
        self.variants: dict[Hashable, _Variant] = {}

    def set_state(self, state: StateSnapshot | None) -> None:
        if state is not self.state:
            for variant in tuple(self.variants.values()):
                variant.replay = None
            self.state = state


class ModuleCache:
    """The captured calls of the modules that a deployment's samplings run."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}  # by the module's id
        self._earlier: dict[int, _Entry] = {}  # those of the previous sampling that this one has not used yet
        self.graphs = GraphCache()

    def end_sampling(self) -> None:
        """Evicts the modules that the sampling has not called, because their entries keep LoRAs in memory."""
        self._entries, self._earlier = {}, self._entries
        self.graphs.evict_unused()
        recording_state.code_snapshots.clear()

    @contextlib.contextmanager
    def attach(self, active: Recorder) -> Iterator[None]:
        """Surrounds the Python of one recorded call, and sends its calls of modules through this cache."""
        if not boundary.is_on(boundary.Feature.REUSE):
            yield
            return
        with recording_state.module_calls.intercepted_for(active):
            active.module_cache = self
            yield

    def call(self, active: Recorder, run: Runner, module: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Replays, captures or runs the call run(module, *args, **kwargs)."""
        given = (*args, *kwargs.values()) if kwargs else args
        tensors: list[Any] = []
        key = _describe_call(active, given, kwargs, tensors)
        if key is None:
            return run(module, *args, **kwargs)
        entry = self._entries.get(id(module))
        if entry is None:
            entry = self._entries[id(module)] = self._earlier.pop(id(module), _Entry())
        variant = entry.variants.get(key)
        if variant is None:
            for oldest in tuple(entry.variants)[: 1 - MAX_VARIANTS]:
                entry.variants.pop(oldest, None)
            variant = entry.variants[key] = _Variant()
        if (state := entry.state) is not None and not state.is_current():
            entry.set_state(None)
        if (replay := variant.replay) is not None and replay.code.is_current():
            variant.replays += 1
            return replay.apply(active, given, tensors)
        if variant.count_call() and sys.gettrace() is None:  # a debugger keeps its trace function
            return _capture(active, run, module, entry, variant, args, kwargs)
        return run(module, *args, **kwargs)


@functools.wraps(_call_module)
def _intercept(module: Any, /, *args: Any, **kwargs: Any) -> Any:
    active = thread.recorder
    if active is None or active.module_cache is None or active.capture is not None:
        return _call_module(module, *args, **kwargs)
    return active.module_cache.call(active, _call_module, module, args, kwargs)


def call_function(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Calls one of ComfyUI's functions, and reuses its operations like those of a module."""
    active = thread.recorder
    if active is None or active.module_cache is None or active.capture is not None:
        return function(*args, **kwargs)
    return active.module_cache.call(active, type(function).__call__, function, args, kwargs)


def _describe_call(active: Recorder, given: Sequence[Any], kwargs: dict[str, Any], tensors: list[Any]) -> Hashable:
    """Returns the key of a call's arguments and of PyTorch's settings, or None if the call has to run."""
    c = torch._C
    has_mode = c._len_torch_dispatch_stack() != active.depth or c._is_torch_function_mode_enabled()
    if has_mode or c._is_any_autocast_enabled() or torch.nn.Module._call_impl is not _intercept:
        return None
    key = [torch.get_default_dtype(), torch.is_inference_mode_enabled(), torch.is_grad_enabled(), tuple(kwargs)]
    try:
        guards.describe_arguments(given, key, tensors)
    except Unguardable:
        return None
    for t in tensors:
        if type(t) is Remote:
            if (t._value.base or t._value).owner is not active:
                return None
            key.append(t._type)
        elif t.layout is torch.strided and not t.is_nested and active._is_usable(t):
            key.append(type_of(t))
        else:
            return None
    if len(tensors) > 1:
        ids = list(map(id, tensors))
        key += map(ids.index, ids)  # code may test whether two arguments are one tensor
    return tuple(key)


def _capture(
    active: Recorder, run: Runner, module: Any, entry: _Entry, variant: _Variant, args: Any, kwargs: Any
) -> Any:
    """Runs a call, and stores its replay if it has one."""
    capture = None
    with _logging_failure(module):
        state = entry.state or StateSnapshot(module)
        capture = Capture(active, state, (*args, *kwargs.values()))
    if capture is None:
        return run(module, *args, **kwargs)
    try:
        out = run(module, *args, **kwargs)
    finally:
        capture.stop()
    with _logging_failure(module):
        replay = capture.finish(out)
        entry.set_state(state)
        variant.replay = replay
    return out


@contextlib.contextmanager
def _logging_failure(module: Any) -> Iterator[None]:
    try:
        yield
    except Exception as e:  # inspecting another pack's objects can raise any error
        log.debug("distorch: a %s is recorded in every step, because of %s", type(module).__name__, str(e))
        e.__traceback__ = None  # its frames would keep tensors alive, which makes them outputs of the graph
