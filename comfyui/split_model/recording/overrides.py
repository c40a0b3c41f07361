# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Replaces functions and flags of ComfyUI for some threads, and leaves them unchanged for all others."""

from __future__ import annotations

import functools
import importlib
import operator
import sys
import threading
from collections.abc import Callable
from typing import Any

from ...comfy_internals import boundary
from . import state as recording_state

Predicate = Callable[[], bool]

MANAGEMENT = "comfy.model_management"


class Overrides:
    """The overrides of the functions of MANAGEMENT, by name."""

    def __init__(self) -> None:
        self.install_lock = threading.Lock()  # held while the loaders install or restore theirs
        self._overrides: dict[str, list[tuple[Predicate, Callable[..., Any]]]] = {}
        self._latest: dict[str, Callable[..., Any]] = {}

    def record(
        self, name: str, applies: Predicate, replacement: Callable[..., Any], switch: Callable[..., Any]
    ) -> None:
        """Adds an override. switch is the function that has all overrides of the name."""
        self._overrides.setdefault(name, []).append((applies, replacement))
        self._latest[name] = switch

    def restore_management(self) -> None:
        """Overrides the functions of MANAGEMENT again that another pack has replaced since.

        ComfyUI-MultiGPU replaces some when its loader first runs, and never calls the former ones. A pack that does
        call them makes an override apply twice, which must be harmless.
        """
        for name, latest in list(self._latest.items()):
            function = getattr(sys.modules[MANAGEMENT], name)
            if function is not latest:
                for applies, replacement in self._overrides[name]:
                    function = _switch(function, applies, replacement)
                self._latest[name] = function
                setattr(sys.modules[MANAGEMENT], name, function)


def override(module: str, name: str, applies: Predicate, replacement: Callable[..., Any]) -> None:
    """Makes module.name call replacement(original, *args, **kwargs) while applies() is true.

    Modules that imported the function by its name are changed too. The name must be in boundary/table.py, and the
    caller has checked that its feature is on.
    """
    original = _find(module, name)
    if original is None:
        return
    if module == MANAGEMENT:
        recording_state.overrides.restore_management()
        original = _find(module, name)
    switch = _switch(original, applies, replacement)
    if module == MANAGEMENT:
        recording_state.overrides.record(name, applies, replacement, switch)
    for loaded in list(sys.modules.values()):
        names = getattr(loaded, "__dict__", {})
        if names.get(name) is original:
            names[name] = switch


def override_method(module: str, path: str, applies: Predicate, replacement: Callable[..., Any]) -> None:
    """Does the same as override for the path "Class.method". The replacement receives self after the original."""
    original = _find(module, path)
    if original is not None:
        owner, name = path.split(".")
        setattr(getattr(sys.modules[module], owner), name, _switch(original, applies, replacement))


def override_flag(module: str, name: str, value: Callable[[bool], bool]) -> None:
    """Replaces a boolean with an object whose truth is value(original) at the time of each test."""
    original = _find(module, name)
    if original is not None:
        setattr(sys.modules[module], name, _Flag(functools.partial(value, bool(original))))


def returning(value: Any) -> Callable[..., Any]:
    """Returns a replacement that ignores its arguments."""
    return lambda *args, **kwargs: value


class _Flag:
    def __init__(self, value: Predicate) -> None:
        self._value = value

    def __bool__(self) -> bool:
        return self._value()

    def __repr__(self) -> str:
        return repr(bool(self))


def _find(module: str, path: str) -> Any:
    """Returns None only if the table says that this version of ComfyUI has nothing to replace."""
    may_be_missing = boundary.may_be_missing(f"{module}.{path}")
    try:
        return operator.attrgetter(path)(importlib.import_module(module))
    except (ModuleNotFoundError, AttributeError):
        if may_be_missing:
            return None
        raise


def _switch(original: Callable[..., Any], applies: Predicate, replacement: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def switch(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs) if applies() else original(*args, **kwargs)

    return switch
