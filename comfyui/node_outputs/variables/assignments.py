# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Repeats a child's assignments in ComfyUI, and undoes them if that child's GPU is excluded later."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container
from typing import Any, NamedTuple

from . import labels


class _Assigned(NamedTuple):
    find_owner: Callable[[], Any]  # It returns None once ComfyUI has dropped that object.
    name: str
    gpu: str
    value: Any
    own_value: Any  # The latest value that no child has assigned, or labels.MISSING.

    @property
    def is_current(self) -> bool:
        owner = self.find_owner()
        return owner is not None and _read_stored(owner, self.name) is self.value


class Assignments:
    """Only the thread that executes nodes uses it. An owner is that of labels.read."""

    def __init__(self) -> None:
        self._assigned: list[_Assigned] = []

    def assign(self, owner: Any, name: str, value: Any, gpu: str) -> None:
        current = [each for each in self._assigned if each.is_current]
        earlier = next((each for each in current if each.find_owner() is owner and each.name == name), None)
        own_value = _read_stored(owner, name) if earlier is None else earlier.own_value
        _write(owner, name, value)
        self._assigned = [each for each in current if each is not earlier]
        self._assigned.append(_Assigned(_refer_to(owner), name, gpu, value, own_value))

    def undo(self, gpus: Container[str]) -> None:
        """Restores each variable that still has a value from one of some GPUs."""
        for each in self._assigned:
            if each.gpu in gpus and each.is_current:
                _write(each.find_owner(), each.name, each.own_value)
        self._assigned = [each for each in self._assigned if each.gpu not in gpus]


def _refer_to(owner: Any) -> Callable[[], Any]:
    """A node's object may hold a model, which must not outlive ComfyUI's cache."""
    try:
        return weakref.ref(owner)
    except TypeError:  # It is the dictionary of a module.
        return lambda: owner


def _read_stored(owner: Any, name: str) -> Any:
    """Unlike labels.read, it ignores inherited values."""
    return (owner if type(owner) is dict else vars(owner)).get(name, labels.MISSING)


def _write(owner: Any, name: str, value: Any) -> None:
    if not isinstance(owner, type):
        members = owner if type(owner) is dict else vars(owner)
        members[name] = value
        if value is labels.MISSING:
            del members[name]
    elif value is labels.MISSING:
        delattr(owner, name)
    else:
        setattr(owner, name, value)
