# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies the core's state and events for the event log. It imports nothing of ComfyUI.

A copy is one of these:

    an atom             None, a bool, a number or a string
    a tuple             a shape, followed by the copies of the parts
    a Shared            an object whose identity matters, such as a queued prompt or a job
    a Later             an immutable value, such as a plan or a prompt, which Copier.expand copies later

A shape is a tuple of strings: its kind, and for some kinds a class and the names of its fields. A copy refers to no
tensor and to no model.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import functools
import itertools
import types
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from ...lru import LRU
from ...prompts import graph
from ...scheduler import events, queued, records
from ...scheduler.gpus import Household
from ...scheduler.options import Settings
from ...scheduler.placement import origins
from ...scheduler.reasons import Clause

Copy = Any
Shape = tuple[str, ...]

PACK = __name__[: -len("executor.driver.snapshots")]  # ComfyUI names it after its folder. It ends with a dot.
# The core looks only into the objects of these modules. Those of any other one are opaque.
MODULES = ("scheduler.", "prompts.", "gain.steps.")
ATOMS = frozenset((type(None), bool, int, float, str))
IMMUTABLE = (Household, Settings, origins.Origin)  # The frozen classes of the package prompts are too.
SAFETENSORS = ".safetensors"


class Later:
    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value


class Shared:
    """The copy of an object as it was when a Copier first met it. It may refer to itself."""

    __slots__ = ("content",)
    content: Copy


def _reduce_extra_data(extra_data: dict[str, Any]) -> dict[str, Any]:
    """Returns the parts that the core reads. The others have the whole workflow, and API keys."""
    reduced: dict[str, Any] = {queued.RUN_ON_KEY: queued.find_run_on(extra_data)}
    if queued.is_check(extra_data):
        reduced[queued.CHECK_KEY] = []
    if stamps := (origins.find_workflow_extra(extra_data) or {}).get(origins.STAMP_KEY):
        reduced["extra_pnginfo"] = {"workflow": {"extra": {origins.STAMP_KEY: stamps}}}
    return reduced


def _hide_salt(salt: str) -> str:
    return salt and "salt"


# These functions replace the fields that are private or large. The core decides by none of the removed parts, except
# that it needs the salt to recognise a saved image's GPU.
REDUCED_FIELDS: Mapping[tuple[type, str], Callable[[Any], Any]] = {
    (queued.Queued, "extra_data"): _reduce_extra_data,
    (queued.Held, "outputs"): lambda outputs: [],
    (queued.Held, "inputs"): lambda inputs: None if inputs is None else {},
    (queued.Held, "stamps"): lambda stamps: {},
    (events.PromptEnded, "files"): lambda files: (),
    (records.Record, "files"): lambda files: (),
    (origins.StoredOrigins, "salt"): _hide_salt,
    (origins.Origins, "_salt"): _hide_salt,
}


def is_node(value: Any) -> bool:
    return type(value) is dict and "class_type" in value and type(value.get("inputs")) is dict


def _reduce_input(value: Any) -> Any:
    """The core reads only a node's links, and whether a text may name a file that is no safetensors file."""
    if isinstance(value, str):
        return SAFETENSORS if value.lower().endswith(SAFETENSORS) else "." if "." in value else ""
    return value if graph.is_link(value) else None


def _name_class(cls: type) -> str:
    """Returns "" for a class that the core does not look into."""
    name = f"{cls.__module__}.{cls.__qualname__}"
    return name.removeprefix(PACK) if name.startswith(tuple(PACK + module for module in MODULES)) else ""


@functools.cache
def _make_shape(kind: str, cls: type, *names: str) -> Shape:
    return kind, _name_class(cls), *names


class Copier:
    """It copies a mutable object only once, because only the core changes such an object afterwards."""

    def __init__(self) -> None:
        self._shared: dict[int, tuple[weakref.ref[Any], Shared]] = {}  # By id.

    def copy(self, value: Any) -> Copy:
        cls: type = type(value)
        return value if cls in ATOMS else _choose_method(cls)(self, value)

    def expand(self, value: Any) -> Copy:
        """Copies an immutable value that a copy refers to. A node loses its texts and numbers."""
        if is_node(value):
            inputs = {name: _reduce_input(given) for name, given in value["inputs"].items()}
            return ("dict",), "class_type", value["class_type"], "inputs", self._copy_items(inputs)
        if isinstance(value, dict):
            return self._copy_items(value)
        if isinstance(value, tuple):
            return self._copy_record(value)
        for name, member in vars(type(value)).items():
            if isinstance(member, functools.cached_property):  # It may depend on those texts.
                getattr(value, name)
        return self._copy_fields(value)

    def _list(self, values: Iterable[Any]) -> list[Copy]:
        return [value if type(value) in ATOMS else self.copy(value) for value in values]

    def _keep(self, value: Any) -> Copy:
        return Later(value)

    def _copy_mapping(self, value: Mapping[Any, Any]) -> Copy:
        is_prompt = type(value) is dict and (is_node(value) or is_node(next(iter(value.values()), None)))
        return Later(value) if is_prompt else self._copy_items(value)

    def _copy_items(self, value: Mapping[Any, Any]) -> Copy:
        items = self._list(itertools.chain.from_iterable(value.items()))
        return (("lru",), value.max_items, *items) if isinstance(value, LRU) else (("dict",), *items)

    def _copy_collection(self, value: Collection[Any]) -> Copy:
        if isinstance(value, collections.deque):
            return ("deque",), value.maxlen, *self._list(value)
        return (type(value).__name__,), *self._list(value)

    def _copy_count(self, value: itertools.count[int]) -> Copy:
        return ("count",), int(repr(value).removeprefix("count(").removesuffix(")"))

    def _copy_method(self, value: types.MethodType) -> Copy:
        return ("method", value.__name__), self.copy(value.__self__)

    def _copy_clause(self, value: Clause) -> Copy:
        return ("clause", value.reason.name), str(value)

    def _copy_member(self, value: enum.Enum) -> Copy:
        return (_make_shape("enum", type(value), value.name),)

    def _copy_record(self, value: Any) -> Copy:
        return self._copy_parts("record", type(value), value._asdict())

    def _copy_fields(self, value: Any) -> Copy:
        return self._copy_parts("object", type(value), dict(vars(value)))

    def _copy_parts(self, kind: str, cls: type, fields: dict[str, Any]) -> Copy:
        for name, reduce in _list_reductions(cls):
            fields[name] = reduce(fields[name])
        return _make_shape(kind, cls, *fields), *self._list(fields.values())

    def _copy_shared(self, value: Any) -> Copy:
        known = self._shared.get(id(value))
        if known is not None and known[0]() is value:
            return known[1]
        shared = Shared()
        self._shared[id(value)] = weakref.ref(value), shared
        shared.content = self._copy_fields(value)
        return shared

    def _copy_opaque(self, value: Any) -> Copy:
        """The core only compares such a value with others."""
        try:
            return ("opaque",), hash(value)
        except TypeError:
            return ("opaque",), id(value)


@functools.cache
def _list_reductions(cls: type) -> list[tuple[str, Callable[[Any], Any]]]:
    return [(name, reduce) for (owner, name), reduce in REDUCED_FIELDS.items() if owner is cls]


def is_frozen(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) and cls.__dataclass_params__.frozen  # type: ignore[attr-defined]


@functools.lru_cache(maxsize=1024)
def _choose_method(cls: type) -> Callable[[Copier, Any], Copy]:
    if cls in (list, tuple, set, frozenset, collections.deque):
        return Copier._copy_collection
    if cls in (dict, LRU, types.MappingProxyType):
        return Copier._copy_mapping
    if cls is itertools.count:
        return Copier._copy_count
    if cls is types.MethodType:
        return Copier._copy_method
    if cls is Clause:
        return Copier._copy_clause
    if not (name := _name_class(cls)):
        return Copier._copy_opaque
    if issubclass(cls, enum.Enum):
        return Copier._copy_member
    if cls in IMMUTABLE or name.startswith("prompts.") and is_frozen(cls):
        return Copier._keep
    if issubclass(cls, tuple):
        return Copier._copy_record
    if issubclass(cls, dict):  # It is a rewritten prompt.
        return Copier._keep
    return Copier._copy_fields if is_frozen(cls) else Copier._copy_shared
