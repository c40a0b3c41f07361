# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Fingerprints the code and constants of a process, to find the patches that ComfyUI has and a child lacks.

A namespace is a module, a class, or a dict or list in one of them. Each of its members gets a digest of its content.
ComfyUI and a child each scan their own namespaces, and ComfyUI compares the two tables. It imports nothing of ComfyUI.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import hashlib
import itertools
import operator
import os
import re
import sys
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

# The kinds of a member. ComfyUI and libraries change DATA as they run. This pack's own patches match any member.
CODE, DATA, EMPTY, OURS = "code", "data", "empty", "ours"

COMFYUI_FILES = {"comfy", "comfy_execution", "comfy_extras", "execution.py", "folder_paths.py", "node_helpers.py", "nodes.py"}
LIBRARIES = re.compile(
    r"torch(\.(_tensor|fft|functional|linalg|random|nn|nn\.functional|nn\.modules\.\w+))?"
    r"|numpy(\.random)?|torchsde|einops|safetensors\.torch|math|random"
)
REGISTRY = "nodes.NODE_CLASS_MAPPINGS"
TORCH_SETTINGS = "torch.backends"
# ComfyUI's server and executor set these, and they do not affect an image. A child gets the folders at its start.
IGNORED_NAMES = {
    *("CoreModelPatcher", "aimdo_enabled", "cuda_malloc", "RAM_CACHE_HEADROOM", "extra_ram_release_callback"),
    *("PROGRESS_BAR_HOOK", "PROGRESS_BAR_ENABLED", "preview_method", "global_progress_registry", "interrupt_processing"),
    *("NODE_DISPLAY_NAME_MAPPINGS", "RELATIVE_PYTHON_MODULE", "folder_names_and_paths", "_default_prefix_root"),
}
SCALARS = (bool, int, float, complex, str, bytes)
MAX_DEPTH = 6  # of the references that are followed from a member

DEFINITIONS = (types.FunctionType, type, staticmethod, classmethod, property, functools.partial)


class Member(NamedTuple):
    digest: str
    kind: str
    pack: str  # the path of the other pack that defines it, or ""


class Namespace(NamedTuple):
    digest: str  # of all members
    is_class: bool  # a member that is added to a class may override an inherited one
    members: dict[str, Member]


Table = dict[str, Namespace]  # by dotted name

ABSENT = Member("", EMPTY, "")


class Difference(NamedTuple):
    name: str  # such as comfy.samplers.sampling_function
    pack: str  # the path of the pack that caused it, or "" if that is unknown


@dataclasses.dataclass
class _Watched:
    """A namespace, and its members when it was described."""

    module: str
    read: Callable[[], Mapping[Any, Any]]
    owner: Any
    values: list[Any] = dataclasses.field(default_factory=list)
    is_volatile: bool = True  # it has a patch, whose variables may change at any time

    def is_current(self) -> bool:
        values = self.read().values()
        return not self.is_volatile and len(values) == len(self.values) and all(map(operator.is_, values, self.values))


class Scanner:
    """Scans this process. A scan describes only the namespaces that have changed. One thread at a time may use it."""

    def __init__(self, root: str, find_pack: Callable[[str], str]) -> None:
        """root is ComfyUI's folder. find_pack returns the path of the pack that holds a file, or ""."""
        self._root, self._find_pack = os.path.join(root, ""), functools.cache(find_pack)
        self._own_pack = find_pack(__file__)
        self._seen: set[str] = set()  # names of modules
        self._watched: dict[str, _Watched] = {}
        self._table: Table = {}
        self._functions: dict[types.FunctionType, set[str]] = {}  # with the namespaces that hold them
        self._bodies: list[Any] = []  # their code and defaults, which a pack can replace in place
        self._is_stateful = False  # the member that is being described has variables

    def scan(self, names: Collection[str] | None = None) -> Table:
        """Returns the table, in which an unchanged namespace keeps its identity. names limits the modules to add."""
        for name in sorted((sys.modules.keys() if names is None else sys.modules.keys() & names) - self._seen):
            self._seen.add(name)
            if self._is_relevant(name, module := sys.modules.get(name)):
                self._watched[name] = _Watched(name, self._make_reader(name, module), module)
        pending = [name for name, watched in self._watched.items() if not watched.is_current()]
        count, bodies = len(self._functions), self._read_bodies()
        for index in itertools.compress(itertools.count(), map(operator.is_not, bodies, self._bodies)):
            pending += list(self._functions.values())[index % count]
        while pending:
            pending = [added for name in pending for added in self._update(name)]
        self._bodies = bodies if count == len(self._functions) else self._read_bodies()
        self._store(TORCH_SETTINGS, False, _describe_torch_settings())
        return dict(self._table)

    def _read_bodies(self) -> list[Any]:
        return [*map(operator.attrgetter("__code__"), self._functions), *map(operator.attrgetter("__defaults__"), self._functions)]

    def _make_reader(self, module: str, owner: Any) -> Callable[[], Mapping[Any, Any]]:
        """Leaves out a pack's data, which counts only if a patch reads it, and may be a model that must be freed."""
        members = vars(owner)
        if self._find_pack(file_of(sys.modules.get(module))):
            return lambda: {key: value for key, value in list(members.items()) if isinstance(value, DEFINITIONS)}
        return lambda: members

    def _is_relevant(self, name: str, module: Any) -> bool:
        if not isinstance(module, types.ModuleType):
            return False
        file = file_of(module)
        if pack := self._find_pack(file):
            return pack != self._own_pack
        is_comfyui = file.startswith(self._root) and file[len(self._root) :].split(os.sep)[0] in COMFYUI_FILES
        return is_comfyui or bool(LIBRARIES.fullmatch(name))

    def _store(self, name: str, is_class: bool, members: dict[str, Member]) -> None:
        if name not in self._table or self._table[name].members != members:
            self._table[name] = Namespace(_digest(repr(members)), is_class, members)

    def _update(self, name: str) -> list[str]:
        """Describes a namespace again. Returns the namespaces in it that are new."""
        watched, members, added = self._watched[name], {}, []
        items, home = list(watched.read().items()), self._find_pack(file_of(sys.modules.get(watched.module)))
        watched.values, watched.is_volatile = [value for _, value in items], False
        for key, value in items:
            if not isinstance(key, str) or key in IGNORED_NAMES or key.startswith("__") and not callable(value):
                continue
            self._is_stateful = False
            members[key] = self._describe_member(value, watched.module, home, name == REGISTRY)
            watched.is_volatile |= self._is_stateful
            function = self._unwrap(value)  # a closure is not kept, because it may hold a model
            if isinstance(function, types.FunctionType) and not function.__closure__:
                self._functions.setdefault(function, set()).add(name)
            added += self._watch(f"{name}.{key}", value, watched)
        self._store(name, isinstance(watched.owner, type), members)
        return added

    def _watch(self, name: str, value: Any, parent: _Watched) -> list[str]:
        """Starts to watch a member that is a namespace itself. Returns its name if it is new."""
        is_in_module = isinstance(parent.owner, types.ModuleType)
        read: Callable[[], Mapping[Any, Any]]
        if name in self._watched and self._watched[name].owner is value:
            return []
        if isinstance(value, type):
            is_defined_here = value.__module__ == parent.module or name == "torch.Tensor"
            if not is_in_module or not is_defined_here or vars(value).get("OUTPUT_NODE") is True:
                return []
            read = self._make_reader(parent.module, value)
        elif not is_in_module and not isinstance(parent.owner, type) or "cache" in name.rpartition(".")[2].lower():
            return []
        elif isinstance(value, argparse.Namespace) and parent.module == "comfy.cli_args":
            read = functools.partial(vars, value)
        elif isinstance(value, list) or isinstance(value, dict) and name.endswith("_hooks"):
            read = functools.partial(_number_callables, value)
        elif isinstance(value, dict):
            read = value.copy
        else:
            return []
        self._watched[name] = _Watched(parent.module, read, value)
        return [name]

    def _describe_member(self, value: Any, module: str, home: str, is_node: bool) -> Member:
        """home is the pack of the member's module, or "". An allowed node class has no state that affects its outputs."""
        value = self._unwrap(value)
        if value is None:
            return ABSENT
        code = next(filter(callable, value), value) if isinstance(value, tuple) else value  # as in a scheduler's entry
        file = _source_of(code)
        pack = self._find_pack(file)
        if pack and pack == self._own_pack:
            return Member("", OURS, "")
        is_patch = pack != home and not is_node or isinstance(value, functools.partial)
        text = pack + self._describe(value, MAX_DEPTH if is_patch else 0)
        # A library wraps its own functions when another part of it is imported.
        library = os.sep + module.partition(".")[0] + os.sep
        is_library_code = not pack and bool(LIBRARIES.fullmatch(module)) and (not file or library in file)
        return Member(_digest(text), CODE if callable(code) and not is_library_code else DATA, pack)

    def _unwrap(self, value: Any) -> Any:
        """Removes descriptors, and the wrappers of this pack and of PyTorch."""
        for _ in range(MAX_DEPTH):
            if isinstance(value, (staticmethod, classmethod)):
                value = value.__func__
            elif isinstance(value, property):
                value = value.fget
            elif isinstance(value, types.FunctionType) and "__wrapped__" in vars(value) and self._is_neutral(value):
                value = vars(value)["__wrapped__"]
            else:
                break
        return value

    def _is_neutral(self, wrapper: types.FunctionType) -> bool:
        pack = self._find_pack(wrapper.__code__.co_filename)
        return pack == self._own_pack if pack else str(wrapper.__globals__.get("__name__")).startswith("torch.")

    def _describe(self, value: Any, depth: int) -> str:
        """Returns a text that is equal in two processes for equal values. It follows depth references of a patch."""
        value = self._unwrap(value)
        if value is None or isinstance(value, SCALARS):
            return repr(value)
        if isinstance(value, types.FunctionType):
            variables = self._describe_variables(value, depth) if depth else ""
            return _describe_code(value.__code__) + self._describe((value.__defaults__, value.__kwdefaults__), 0) + variables
        if isinstance(value, tuple):
            return f"({','.join(self._describe(item, depth) for item in value)})"
        if isinstance(value, (type, types.BuiltinFunctionType, types.MethodDescriptorType)):
            return f"{os.path.basename(_source_of(value))}:{value.__qualname__}" + self._describe_state(value, depth)
        if isinstance(value, types.MethodType):
            return self._describe((value.__func__, value.__self__), max(0, depth - 1))
        if isinstance(value, functools.partial):
            return self._describe((value.func, value.args, value.keywords), max(0, depth - 1))
        if depth and isinstance(value, list):
            return self._describe(tuple(value), depth - 1)
        if depth and isinstance(value, dict):  # other keys, such as objects and their ids, are those of caches
            return self._describe(tuple(item for item in list(value.items()) if isinstance(item[0], str)), depth - 1)
        return type(value).__qualname__ + self._describe_state(value, depth)

    def _describe_state(self, value: Any, depth: int) -> str:
        """Describes the attributes of an object, a class or a module of another pack, or of a plain namespace."""
        if not depth or not (isinstance(value, types.SimpleNamespace) or self._is_foreign(value)):
            return ""
        self._is_stateful = True
        state = [item for item in getattr(value, "__dict__", {}).items() if not item[0].startswith("__") or item[0] == "__call__"]
        kind = () if isinstance(value, (type, types.ModuleType)) else (type(value),)
        return self._describe((*state, *kind), 0 if isinstance(value, types.ModuleType) else depth // 2)

    def _describe_variables(self, function: types.FunctionType, depth: int) -> str:
        """Describes the closure of another pack's function, and the global variables that it names."""
        if not self._is_foreign(function):
            return ""
        self._is_stateful = True
        found = [function.__globals__.get(name) for code in _walk(function.__code__) for name in code.co_names]
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable has no value yet
                found.append(cell.cell_contents)
        return self._describe(tuple(found), depth // 2)

    def _is_foreign(self, value: Any) -> bool:
        return self._find_pack(_source_of(value)) not in ("", self._own_pack)


def find_changes(table: Table, previous: Table) -> Table:
    """Returns the namespaces of a scan that an earlier scan of the same Scanner lacks."""
    return {name: namespace for name, namespace in table.items() if previous.get(name) is not namespace}


def from_json(changes: dict[str, Any]) -> Table:
    return {
        name: Namespace(digest, is_class, {key: Member(*member) for key, member in members.items()})
        for name, (digest, is_class, members) in changes.items()
    }


def find_difference(here: Table, there: Table, classes: Collection[str], find_writer: Callable[[str], str]) -> Difference | None:
    """Returns a member that makes two processes compute differently, or None.

    classes are the node classes that are run. find_writer returns a pack that assigns to a name, or "".
    """
    unexplained = None
    for space, key, ours, theirs in _list_differences(here, there, classes):
        is_setting = space == TORCH_SETTINGS
        pack = ours.pack or theirs.pack or find_writer(key)
        if pack:
            return Difference(f"{space}.{key}", pack)
        if is_setting or CODE in (ours.kind, theirs.kind) and EMPTY not in (ours.kind, theirs.kind):
            unexplained = unexplained or Difference(f"{space}.{key}", "")
    return unexplained


def _list_differences(here: Table, there: Table, classes: Collection[str]) -> Iterator[tuple[str, str, Member, Member]]:
    """Only its name leads to a member that is added to a module or a dict, and a child validates the names in a prompt."""
    for space, other in there.items():
        own = here.get(space, other)
        if own.digest == other.digest:
            continue
        keys = own.members.keys() & other.members.keys()
        if space == REGISTRY:
            keys &= set(classes)
        elif own.is_class or "#0" in own.members or "#0" in other.members:
            keys = own.members.keys() | other.members.keys()
        for key in sorted(keys):
            ours, theirs = own.members.get(key, ABSENT), other.members.get(key, ABSENT)
            if ours.digest != theirs.digest and OURS not in (ours.kind, theirs.kind):
                yield space, key, ours, theirs


def find_assigned_names(source: str) -> set[str]:
    """Returns the attributes and keys that Python source may assign to, directly or through a function set_NAME."""
    patterns = (
        r"(?<!self)\.(\w+)\s*[-+*/|]?=(?!=)",
        r"""\[["'](\w+)["']\]\s*[-+*/|]?=(?!=)""",
        r"\.(?:set|use)_(\w+)\(",
    )
    names = {name for pattern in patterns for name in re.findall(pattern, source)}
    if "setattr(" in source or ".update(" in source:  # their names may come from any string
        names.update(re.findall(r"""["'](\w+)["']""", source))
    return names


def _describe_torch_settings() -> dict[str, Member]:
    """Returns the settings that change the rounding of a sampler's own arithmetic."""
    torch, settings = sys.modules.get("torch"), {}
    getters = {
        "default_dtype": "get_default_dtype",
        "float32_matmul_precision": "get_float32_matmul_precision",
        "deterministic_algorithms": "are_deterministic_algorithms_enabled",
    }
    for name, getter in getters.items():
        with contextlib.suppress(AttributeError, RuntimeError):  # PyTorch refuses to report mixed precisions
            settings[name] = Member(str(getattr(torch, getter)()), DATA, "")
    return settings


def _number_callables(values: Any) -> dict[str, Any]:
    return {f"#{i}": value for i, value in enumerate(filter(callable, list(values.values() if isinstance(values, dict) else values)))}


def file_of(module: Any) -> str:
    file = vars(module).get("__file__") if isinstance(module, types.ModuleType) else None
    return file if isinstance(file, str) else ""


def _source_of(value: Any) -> str:
    """Returns the file that defines a function, a class, a module or the class of an object."""
    if isinstance(value, functools.partial):
        return _source_of(value.func)
    if isinstance(value, types.MethodType):
        return _source_of(value.__func__)
    if isinstance(value, types.FunctionType):
        return value.__code__.co_filename
    if isinstance(value, types.ModuleType):
        return file_of(value)
    return file_of(sys.modules.get(str((value if isinstance(value, type) else type(value)).__module__)))


def _walk(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _walk(constant)


def _describe_code(code: types.CodeType) -> str:
    parts: list[Any] = []
    for inner in _walk(code):
        constants = (sorted(map(repr, c)) if isinstance(c, frozenset) else c for c in inner.co_consts)
        parts += inner.co_code.hex(), inner.co_names, [c for c in constants if not isinstance(c, types.CodeType)]
    return repr(parts)


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=8).hexdigest()
