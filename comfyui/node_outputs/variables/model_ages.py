# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Notices that a variable in ComfyUI may still hold a model from before a change of its file.

ComfyUI's own nodes are not traced, so only the earliest possible time of each load is known. All times are
nanoseconds of the wall clock, as those of files are.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Iterable
from typing import Any, NamedTuple

from ...comfy_internals.host import file_stamps
from . import loaded_models


class _Holder(NamedTuple):
    time: int  # Of the variable's latest inspection.
    loads: dict[int, int]  # By the id of each object in it: the earliest possible time of its load.


class _File(NamedTuple):
    time: int  # Of its latest inspection.
    stamp: tuple[int, ...]
    change: int


class ModelAges:
    """Only the thread that executes nodes uses it."""

    def __init__(self) -> None:
        self._start = time.time_ns()
        # These three have the time at which ComfyUI has first run a node with that pack, input, object or class.
        self._packs: dict[str, int] = {}
        self._names: dict[str, int] = {}
        self._instances: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._holders: dict[str, _Holder] = {}  # By label.
        self._files: dict[str, _File] = {}  # By path.

    def note_run(self, pack: str, instance: Any, inputs: Iterable[Any]) -> None:
        """Call it before ComfyUI runs a pack's node."""
        now = time.time_ns()
        self._packs.setdefault(pack, now)
        for name in loaded_models.list_names(inputs):
            self._names.setdefault(name, now)
        with contextlib.suppress(TypeError):  # Its class may have slots, or no hash.
            self._instances.setdefault(type(instance), now)
            self._instances.setdefault(instance, now)

    def list_holders(self, pack: str) -> list[str]:
        """Returns the labels of a pack's variables that date_variable has got."""
        return [label for label in self._holders if label.partition("/")[0] == pack]

    def date_variable(self, label: str, objects: set[int]) -> int:
        """Returns the earliest time at which a variable may have got one of its objects, or else the present."""
        now = time.time_ns()
        earlier = self._holders.get(label) or _Holder(self._packs.get(label.partition("/")[0], self._start), {})
        self._holders[label] = _Holder(now, {each: earlier.loads.get(each, earlier.time) for each in objects})
        return min(self._holders[label].loads.values(), default=now)

    def date_instance(self, instance: Any) -> int:
        """Returns the earliest time at which a node's object or class may have got a model."""
        try:
            return self._instances.get(instance, time.time_ns())
        except TypeError:
            return self._start

    def has_changed(self, path: str, is_named: bool, since: int) -> bool:
        """Returns whether a file has changed after ComfyUI may have loaded it. is_named means by a node's input."""
        change = self._date_change(path)
        named = self._names.get(loaded_models.name_file(path)) if is_named else since
        return named is not None and change > max(since, named)

    def _date_change(self, path: str) -> int:
        """A copy on Windows can keep both old times, so a change since the latest inspection counts as new."""
        now = time.time_ns()
        stamp = file_stamps.stamp(path)
        change = max((each for each in stamp[1:3] if each <= now), default=0)
        if (earlier := self._files.get(path)) and earlier.stamp == stamp:
            change = earlier.change
        elif earlier and change < earlier.time:
            change = now
        self._files[path] = _File(now, stamp, change)
        return change
