# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Replaces functions and flags of ComfyUI for some threads, and leaves them unchanged for all others."""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any, Callable

Predicate = Callable[[], bool]


def override(module: str, name: str, applies: Predicate, replacement: Callable[..., Any]) -> None:
    """Makes module.name call replacement(original, *args, **kwargs) while applies() is true.

    Modules that imported the function by its name are changed too. A function that this version of ComfyUI lacks is
    skipped.
    """
    original = _find(module, name)
    if original is None:
        return
    switch = _switch(original, applies, replacement)
    for loaded in list(sys.modules.values()):
        names = getattr(loaded, "__dict__", {})
        if names.get(name) is original:
            names[name] = switch


def override_method(owner: type, name: str, applies: Predicate, replacement: Callable[..., Any]) -> None:
    """Does the same as override for a method. The replacement receives self after the original."""
    setattr(owner, name, _switch(getattr(owner, name), applies, replacement))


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


def _find(module: str, name: str) -> Any:
    try:
        return getattr(importlib.import_module(module), name, None)
    except ModuleNotFoundError:
        return None


def _switch(original: Callable[..., Any], applies: Predicate, replacement: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def switch(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs) if applies() else original(*args, **kwargs)

    return switch
