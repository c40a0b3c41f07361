# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Guards that detect a change in anything that a module's Python can read: its arguments, its state and its code."""

from __future__ import annotations

import collections
import dis
import enum
import itertools
import operator
import sys
import types
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch

from ...comfy_internals.host import provenance
from ...lru import LRU
from .graph import Value
from .tensors import Remote, root_of

MAX_CODE_SNAPSHOTS = 1 << 11
MAX_ARGUMENT_DEPTH = 8  # of nested containers, which may contain themselves
# This option counts as an object that is not described, so that another number of steps keeps the replays.
_SCHEDULE = "sample_sigmas"

_EXACT_TYPES = frozenset((int, str, type(None), torch.dtype, torch.device))  # equal values are interchangeable
SCALAR_TYPES = _EXACT_TYPES | {bool, float}
_SEQUENCE_TYPES = frozenset((list, tuple, torch.Size))
_CONTAINER_TYPES = frozenset((dict, collections.OrderedDict, list, set))
# Attributes of every module that do not affect a forward without hooks or gradients.
_UNREAD_ATTRIBUTES = frozenset(vars(torch.nn.Module())) - {
    *("training", "_parameters", "_buffers", "_modules", "_forward_hooks", "_forward_pre_hooks"),
}
_UNCALLED_METHODS = frozenset(("reset_parameters", "extra_repr", "_load_from_state_dict", "__setstate__"))
_CALL_METHODS = frozenset(("__call__", "__getattr__", "_compiled_call_impl"))
_GLOBAL_HOOKS = frozenset(("_global_forward_hooks", "_global_forward_pre_hooks"))
# Sources of values that change by themselves.
_VOLATILE_MODULES = ("random.", "numpy.random.", "time.", "datetime.", "os.", "secrets.", "uuid.", "itertools.")
_VOLATILE_NAMES = frozenset(
    ("get_free_memory", "mem_get_info", "data_ptr", "tolist", "numpy", "initial_seed", "manual_seed")
)
# Code whose effect depends only on its arguments, by its top-level package.
_STATELESS_PACKAGES = frozenset((
    "torch", "einops", "comfy_kitchen", "abc", "collections", "contextlib", "enum", "functools", "importlib",
    "threading", "typing", "weakref", "_weakrefset",
))  # fmt: skip
_OWN_MODULES = (f"{__package__}.", provenance.__name__, f"{provenance.__package__}.speed")

_code_of, _writers_of = operator.attrgetter("__code__"), operator.attrgetter("writers")
_value_and_type_of = operator.attrgetter("_value", "_type")
_flatten = itertools.chain.from_iterable


class Unguardable(Exception):
    """A call depends on something whose changes no guard would detect."""


class Function(NamedTuple):
    """The code of a function, and the name of the Python module that has its global variables."""

    code: types.CodeType
    module: str


def describe_arguments(values: Iterable[Any], key: list[Any], tensors: list[Any], depth: int = 0) -> None:
    """Appends the structure and the plain values of arguments to key, and their tensors to tensors.

    A function is described by its code and any other object by its class, so a reused call must not use them.
    """
    if depth > MAX_ARGUMENT_DEPTH:
        raise Unguardable("deeply nested arguments")
    for value in values:
        kind = type(value)
        if kind in _EXACT_TYPES:
            key.append(value)
        elif kind is Remote or kind is torch.Tensor:
            key.append(kind)
            tensors.append(value)
        elif kind is types.FunctionType and not value.__dict__:
            key.append(value.__code__)
        elif kind is dict:
            key.append((kind, *value))
            described = {**value, _SCHEDULE: None} if _SCHEDULE in value else value
            describe_arguments(described.values(), key, tensors, depth + 1)
        elif kind in _SEQUENCE_TYPES:
            key.append((kind, len(value)))
            describe_arguments(value, key, tensors, depth + 1)
        elif kind is float or kind is bool:
            key.append((kind, repr(value)))  # 1, 1.0 and True are equal, and so are 0.0 and -0.0
        else:
            key.append(kind)


def check_objects_unused(values: Iterable[Any], code: CodeSnapshot) -> None:
    """Raises Unguardable if code may have used an argument that describe_arguments does not describe in full.

    Such an object is out of reach only in a dictionary, such as transformer_options, under a key that it never names.
    """
    todo: list[tuple[str | None, Any]] = [(None, value) for value in values]
    keys: set[str | None] = set()
    while todo:
        key, value = todo.pop()
        kind = type(value)
        if key == _SCHEDULE:
            keys.add(key)
        elif kind is dict:
            todo += ((k if type(k) is str else key, v) for k, v in value.items())
        elif kind in _SEQUENCE_TYPES:
            todo += ((key, v) for v in value)
        elif kind is types.FunctionType and not value.__dict__:
            if value.__code__ in code.codes or _is_stateless(value.__globals__.get("__name__", "")):
                raise Unguardable(f"the function {value.__qualname__} as an argument")
        elif kind not in SCALAR_TYPES and kind is not Remote and kind is not torch.Tensor:
            keys.add(key)
    if None in keys or not keys.isdisjoint(code.strings):
        raise Unguardable("an object as an argument")


def identify_function(frame: types.FrameType) -> Function | None:
    """Returns a running function if it needs a guard, or else None. Raises Unguardable if it is another pack's."""
    code, module = frame.f_code, frame.f_globals.get("__name__", "")
    if _is_stateless(module):
        return None
    is_generated = code.co_filename == "<string>" and code.co_name == "__init__"  # of a dataclass
    is_known = is_generated or provenance.find_file_origin(code.co_filename) != provenance.PACK
    is_imported = getattr(sys.modules.get(module), "__dict__", None) is frame.f_globals
    if is_known and is_imported and module.startswith(("comfy.", "torch.")):
        return Function(code, module)
    raise Unguardable(f"the function {module}.{code.co_name}")


def _is_stateless(module: str) -> bool:
    if module.startswith((*_OWN_MODULES, "namedtuple_")):
        return True
    is_layer = module.startswith(("torch.nn.modules", "torch.nn.functional"))  # these read hooks and replaceable names
    return not is_layer and module.partition(".")[0] in _STATELESS_PACKAGES


class Snapshot:
    """References to objects, and the places where they were found.

    It compares by identity, because comparing tensors would compute. All loops of is_current run in C.
    """

    def __init__(self) -> None:
        self.values: list[Any] = []
        self._seen: set[Any] = set()
        self._sized: list[Any] = []  # containers whose length is compared
        self._sizes: list[int] = []
        self._contents: list[Iterable[Any]] = []  # live views of containers
        self._mappings: list[Any] = []  # with the single entries _keys
        self._keys: list[Any] = []
        self._functions: list[Any] = []

    def is_current(self) -> bool:
        """Returns whether every place still holds the same object."""
        try:
            return list(map(len, self._sized)) == self._sizes and all(map(operator.is_, self._read(), self.values))
        except (LookupError, AttributeError):
            return False

    def _read(self) -> Iterator[Any]:
        entries = map(operator.getitem, self._mappings, self._keys)
        return itertools.chain(*self._contents, entries, map(_code_of, self._functions))

    def _seal(self) -> None:
        self._sizes, self.values = list(map(len, self._sized)), list(self._read())
        self._seen.clear()

    def _is_new(self, key: Any) -> bool:
        count = len(self._seen)
        self._seen.add(key)
        return len(self._seen) > count

    def _add_entry(self, mapping: Any, key: Any) -> None:
        self._mappings.append(mapping)
        self._keys.append(key)


class StateSnapshot(Snapshot):
    """The classes, attributes, hooks and weights of a module and its submodules."""

    def __init__(self, module: Any) -> None:
        super().__init__()
        self.weights: set[Value] = set()
        self._objects: list[Any] = []
        self._empty: list[Any] = []  # containers, such as those of hooks. Testing their truth is faster than len.
        # Dictionaries by the keys that are read. One itemgetter for a group is faster than one call for each entry.
        self._groups: dict[tuple[Any, ...], list[Any]] = collections.defaultdict(list)
        # Each sampling wraps the weights in new tensors, so their values are compared instead.
        self._weight_mappings: list[Any] = []
        self._weight_keys: list[Any] = []
        self._writable: list[Value] = []  # the roots of merged weights
        self._add(module)
        self.classes = set(map(type, self._objects))
        self._getters = list(itertools.starmap(operator.itemgetter, self._groups))
        self._seal()

    def is_current(self) -> bool:
        return not any(self._empty) and super().is_current()

    def _read(self) -> Iterator[Any]:
        weights = _flatten(map(_value_and_type_of, map(operator.getitem, self._weight_mappings, self._weight_keys)))
        objects, writers = self._objects, map(_writers_of, self._writable)
        grouped = _flatten(_flatten(map(map, self._getters, self._groups.values())))
        return itertools.chain(super()._read(), grouped, map(type, objects), map(vars, objects), weights, writers)

    def _add(self, value: Any) -> None:
        kind = type(value)
        if kind in _CONTAINER_TYPES:
            if not value:
                self._empty.append(value)
            elif self._is_new(id(value)):
                self._add_container(value)
        elif kind is tuple or kind is torch.Size:
            for item in value:
                self._add(item)
        elif kind in SCALAR_TYPES or isinstance(value, (type, enum.Enum)):
            return
        elif kind is types.MethodType:  # ComfyUI undoes an object patch by assigning the bound method
            self._add((value.__func__, value.__self__))
        elif kind is types.FunctionType and (
            hasattr(value, "__wrapped__") or {*value.__code__.co_freevars} <= {"__class__"}
        ):
            self._functions.append(value)
        elif isinstance(value, torch.nn.Module) or kind.__module__.startswith("comfy.ldm") and _is_plain_object(value):
            if self._is_new(id(value)):
                self._objects.append(value)
                self._add_dictionary(vars(value), _UNREAD_ATTRIBUTES)
        elif kind is not types.BuiltinFunctionType or not str(value.__module__).startswith("torch"):
            raise Unguardable(f"an attribute of the class {kind.__name__}")

    def _add_container(self, container: Any) -> None:
        if isinstance(container, dict) and Remote in map(type, container.values()):
            return self._add_dictionary(container, frozenset())
        items = container.values() if isinstance(container, dict) else container
        self._sized.append(container)
        self._contents.append(items)
        for item in items:
            self._add(item)

    def _add_dictionary(self, mapping: dict[Any, Any], ignored: frozenset[str]) -> None:
        self._sized.append(mapping)
        keys = []
        # Submodules come last in this order, so that a whole model with an unguardable attribute is refused quickly.
        for key in itertools.filterfalse(ignored.__contains__, reversed(mapping)):
            kind = type(mapping[key])
            if kind is Remote:
                self._add_weight(mapping, key)
                continue
            keys.append(key)
            if kind not in SCALAR_TYPES:
                self._add(mapping[key])
        if len(keys) > 1:
            self._groups[tuple(keys)].append(mapping)
        elif keys:  # an itemgetter of one key returns no tuple
            self._add_entry(mapping, keys[0])

    def _add_weight(self, mapping: Any, key: Any) -> None:
        root = root_of(mapping[key])
        if root.owner is not None:
            raise Unguardable("a computed tensor as an attribute")
        self.weights.add(mapping[key]._value)
        self._weight_mappings.append(mapping)
        self._weight_keys.append(key)
        if type(root.source) is tuple:
            self._writable.append(root)


def _is_plain_object(value: Any) -> bool:
    """Returns whether all the state of an object is in its attribute dictionary."""
    return all(c.__module__.startswith("comfy.ldm") and "__slots__" not in vars(c) for c in type(value).__mro__[:-1])


class CodeSnapshot(Snapshot):
    """The attributes of classes, and the global variables that functions name, such as comfy.ops.args.fast."""

    def __init__(self, sources: frozenset[Function | type]) -> None:
        super().__init__()
        self._sized.append(vars(torch.Tensor))  # most of its methods are inherited, so replacing one adds an entry
        self._add_names(torch.nn.Module, _CALL_METHODS, set())
        for source in sources:
            if isinstance(source, type):
                self._add_class(source)
                continue
            names = frozenset((*source.code.co_names, source.code.co_name))
            if source.module == torch.nn.Module.__module__:  # its other names serve errors and gradients
                names &= _GLOBAL_HOOKS
            if names & _VOLATILE_NAMES:
                raise Unguardable(f"a use of {min(names & _VOLATILE_NAMES)}")
            if _assigns_nonlocal(source.code):
                raise Unguardable(f"a nonlocal variable of {source.code.co_name}")
            for owner in (sys.modules[source.module], torch.Tensor):
                self._add_names(owner, names, set())
        self._seal()
        self.codes = {source.code for source in sources if not isinstance(source, type)}
        constants = [*_flatten((*code.co_consts, *code.co_varnames) for code in self.codes), *self.values]
        items = _flatten(c if type(c) in (tuple, frozenset) else (c,) for c in constants)
        self.strings = {item for item in items if type(item) is str}  # literals, parameter names and global constants

    def _add_class(self, cls: type) -> None:
        for base in cls.__mro__:
            if base not in (torch.nn.Module, object) and self._is_new(base):
                self._sized.append(vars(base))
                for name, value in vars(base).items():
                    is_description = name.startswith("__") and not callable(value)
                    if not is_description and name not in _UNCALLED_METHODS:
                        self._add_entry(vars(base), name)
                        self._add_value(value)

    def _add_names(self, owner: Any, names: frozenset[str], visited: set[int]) -> None:
        visited.add(id(owner))
        namespace = vars(owner)
        for name in filter(namespace.__contains__, names):
            value = namespace[name]
            if f"{_find_module(value)}.".startswith(_VOLATILE_MODULES):
                raise Unguardable(f"a use of {name}")
            if self._is_new((id(owner), name)):
                self._add_entry(namespace, name)
                self._add_value(value)
            if isinstance(value, type) and value.__module__.startswith("comfy.ldm"):
                self._add_class(value)
            if hasattr(value, "__dict__") and id(value) not in visited:
                self._add_names(value, names, visited)

    def _add_value(self, value: Any) -> None:
        if isinstance(value, (staticmethod, classmethod)):
            self._add_value(value.__func__)
        elif type(value) is types.FunctionType and self._is_new(id(value)):
            self._functions.append(value)
            self._add_value(getattr(value, "__wrapped__", None))
        elif isinstance(value, (dict, list, set, collections.deque)) and self._is_new(id(value)):
            items = value.values() if isinstance(value, dict) else value
            self._sized.append(value)
            self._contents += [items] if value else []
            for item in items:
                self._add_value(item)


def _assigns_nonlocal(code: types.CodeType) -> bool:
    instructions = dis.get_instructions(code) if code.co_freevars else ()
    return any(i.opname == "STORE_DEREF" and i.argval in code.co_freevars for i in instructions)


def _find_module(value: Any) -> str:
    """Returns the name of a Python module, or of the one that defines an object or a method's owner."""
    if isinstance(value, (types.BuiltinFunctionType, types.MethodType)):
        value = value.__self__
    return str(value.__name__ if isinstance(value, types.ModuleType) else type(value).__module__)


class CodeSnapshots:
    """A cache of snapshots by their sources."""

    def __init__(self) -> None:
        self._cache: LRU[frozenset[Function | type], CodeSnapshot] = LRU(MAX_CODE_SNAPSHOTS)

    def take(self, sources: Iterable[Function | type]) -> CodeSnapshot:
        """Returns a current snapshot of functions and classes. Equal blocks share one."""
        key = frozenset(sources)
        found = self._cache.use(key)
        if found is None or not found.is_current():
            found = self._cache[key] = CodeSnapshot(key)
        return found

    def clear(self) -> None:
        """Empties the cache. It refers to other packs' classes and closures, which may hold whole models."""
        self._cache.clear()
