# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds out which of the functions that packs have replaced a worker has never used.

Only such a function may differ between a worker and ComfyUI. A repeat of the workflow would prove too little, because
a replacement may branch on a seed, a tensor or a variable of its own.
"""

from __future__ import annotations

import collections
import contextlib
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any

from ...comfy_internals.host import provenance
from ..variables import labels, tracing
from ..variables.accesses import COMPILED_MARK
from . import replaced_code

SHARED_ORIGINS = (provenance.TORCH, provenance.DISTORCH)  # Their decorators wrap many functions with the same code.


class UnusedCode:
    """The tracing.Listener of all nodes of a worker. Any thread may call its methods for that protocol.

    It never forgets a use, because a loaded model keeps the effect, and a pack may keep that model.
    """

    def __init__(self) -> None:
        self._watched: dict[str, list[Any]] = {}  # By label: the functions and classes that it has had in this job.
        self._executed: dict[int, types.CodeType] = {}  # By id.
        self._unread: collections.deque[types.CodeType] = collections.deque()  # Their names are not in _names yet.
        self._names: set[str] = set()  # Those that the executed code has used, also as strings.
        self._is_complete = True  # No node has run without being observed.

    def begin_job(self, watched: Iterable[str]) -> None:
        """watched has the labels of both processes, or none if their functions are equal. Any other counts as used."""
        self._watched = {label: [] for label in watched if replaced_code.is_function(label)}

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Surrounds a node. It observes nothing if no function differs, to save time before Python 3.12."""
        for label, values in self._watched.items():
            values += [value for value in [_find_value(label)] if all(value is not known for known in values)]
        self._is_complete &= bool(self._watched)
        has_started = False
        try:
            with tracing.reporting(self) if self._is_complete else contextlib.nullcontext():
                has_started = True
                yield
        except tracing.Unavailable:
            self._is_complete = False
            if not has_started:
                yield

    def list_unused(self) -> list[str]:
        """Returns the watched labels that no node of this process has used."""
        while self._unread:
            code = self._unread.popleft()
            self._is_complete &= not any(name.startswith(COMPILED_MARK) for name in code.co_names)  # It inlines calls.
            if provenance.find_file_origin(code.co_filename) != provenance.DISTORCH:
                self._names.update(code.co_names, (each for each in code.co_consts if type(each) is str))
        watched = self._watched.items() if self._is_complete else ()
        return [label for label, values in watched if not any(self._may_have_used(label, each) for each in values)]

    def needs_lines(self, code: types.CodeType) -> bool:
        return False

    def note_call(self, frame: types.FrameType) -> bool:
        if id(code := frame.f_code) not in self._executed:
            self._executed[id(code)] = code
            self._unread.append(code)
        return False

    def note_line(self, frame: types.FrameType) -> bool:
        return False

    def _may_have_used(self, label: str, value: Any) -> bool:
        """A function counts by its execution. A class, a built-in function or a missing one also counts by its name."""
        layers = _list_layers(value)
        methods = (layer for each in layers if isinstance(each, type) for layer in _list_methods(each))
        functions = [layer for layer in (*layers, *methods) if type(layer) is types.FunctionType]
        if any(id(function.__code__) in self._executed for function in functions):
            return True
        name = label.rpartition(".")[2]
        is_observable = bool(layers) and all(type(layer) is types.FunctionType for layer in layers)
        return not is_observable and (name in self._names or name.startswith("__"))  # Python calls those by itself.


def _find_value(label: str) -> Any:
    """Returns this process's attribute of a module or of a class, or labels.MISSING. It runs no code of that owner."""
    owner_name, _, name = label.rpartition(".")
    module_name, _, class_name = owner_name.rpartition(".")
    owner = sys.modules.get(owner_name) or labels.read(sys.modules.get(module_name), class_name)
    return labels.read(owner, name)


def _list_layers(value: Any) -> list[Any]:
    """Returns a callable and the functions that it wraps, without the decorators that other functions have too."""
    layers = list(provenance.unwrap(value.__func__ if type(value) in (staticmethod, classmethod) else value))
    return [each for each in layers if each is layers[-1] or provenance.find_origin(each) not in SHARED_ORIGINS]


def _list_methods(cls: type) -> list[Any]:
    return [layer for member in list(vars(cls).values()) for layer in _list_layers(member)]
