# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Replays a segment of a report's event log in a fresh core. checks/report_events.py describes its form.

A report comes from a stranger, so it can only create objects of the core's own classes, and calls none of their code
while it is read, except for hashing.
"""

import collections
import dataclasses
import importlib
import inspect
import itertools
import json
from typing import NamedTuple

from comfyui.executor.driver import snapshots
from comfyui.lru import LRU
from comfyui.scheduler.reasons import Clause, Reason
from comfyui.scheduler.scheduler import Scheduler
from comfyui.scheduler.workers.job import Job

COLLECTIONS = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}


@dataclasses.dataclass(frozen=True)
class Opaque:
    number: int


class Step(NamedTuple):
    now: float
    event: object
    actions: list  # After an error, they are those of the recovery.
    error: Exception | None
    logged: list[str] | None  # The classes of the actions on the user's PC, or None after an error there.

    @property
    def has_diverged(self):
        """Log lines do not count. The core logs a note only once, and cannot recognise one with a hidden word."""
        replayed = None if self.error else [type(action).__name__ for action in self.actions]
        logged, replayed = (names and [name for name in names if name != "Log"] for names in (self.logged, replayed))
        return logged != replayed


def replay(segment):
    """Yields a Step for each event."""
    reader = _Reader(segment)
    scheduler = Scheduler()
    scheduler.state = reader.read(segment["state"])
    for seconds, value, logged in map(json.loads, segment["steps"]):
        event = reader.read(value)
        error = None
        try:
            actions = scheduler.step(seconds, event)
        except Exception as raised:
            error = raised
            actions = scheduler.recover(event)
        reader.jobs.update({action.job.id: action.job for action in actions if getattr(action, "job", None)})
        yield Step(seconds, event, actions, error, logged)


def _find_class(name):
    module, _, attribute = name.rpartition(".")
    is_known = name.startswith(snapshots.MODULES)
    cls = getattr(importlib.import_module(snapshots.PACK + module), attribute, None) if is_known else None
    if not isinstance(cls, type) or cls.__module__ != snapshots.PACK + module:
        raise ValueError(f"the core has no class {name}: check out the release that has saved this report")
    return cls


class _Reader:
    def __init__(self, segment):
        self.jobs = {}  # By id: those that the core has made during the replay. They replace the logged copies.
        self._shapes = [shape.split() for shape in segment["shapes"]]
        self._lines = segment["objects"]
        self._objects = {}  # By index.

    def read(self, value, index=None):
        if not isinstance(value, list):
            return value
        kind, *names = self._shapes[value[0]]
        if kind == "ref":
            return self._read_object(value[1])
        if kind == "object":
            return self._read_fields(_find_class(names[0]), dict(zip(names[1:], value[1:], strict=True)), index)
        return _build(kind, names, list(map(self.read, value[1:])))

    def _read_object(self, index):
        if index not in self._objects:
            self._objects[index] = self.read(json.loads(self._lines[index]), index)
        return self._objects[index]

    def _read_fields(self, cls, fields, index):
        if cls is Job and fields["id"] in self.jobs:
            return self.jobs[fields["id"]]
        made = self._objects[index] = object.__new__(cls)  # Its fields may refer to it.
        for name, field in fields.items():
            if not inspect.isfunction(getattr(cls, name, None)):  # Otherwise the rig has wrapped a method.
                vars(made)[name] = self.read(field)
        return made


def _build(kind, names, parts):
    match kind:
        case "dict":
            return dict(zip(parts[::2], parts[1::2], strict=True))
        case "lru":
            cache = LRU(parts[0])
            cache.update(zip(parts[1::2], parts[2::2], strict=True))
            return cache
        case "deque":
            return collections.deque(parts[1:], parts[0])
        case "count":
            return itertools.count(parts[0])
        case "method":
            return _bind(parts[0], names[0])
        case "clause":
            clause = Clause(parts[0])
            clause.reason = Reason[names[0]]
            return clause
        case "enum":
            return _find_class(names[0])[names[1]]
        case "record":
            return tuple.__new__(_find_class(names[0]), parts)
        case "opaque":
            return Opaque(parts[0])
    return COLLECTIONS[kind](parts)


def _bind(owner, name):
    """The state has one method as a value. A method of an opaque object is opaque too."""
    return owner if isinstance(owner, Opaque) else vars(type(owner))[name].__get__(owner)
