# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Names each variable of a pack, a library, ComfyUI or a node's object, so that another process finds the same one.

A label is a root and a path of attributes, as in "impactpack/impact.wildcards:wildcard_dict" or "self:count". Only
stored attributes are read, so no code of a pack runs.
"""

from __future__ import annotations

import os
import re
import sys
import types
from collections.abc import Iterable, Mapping
from typing import Any

import folder_paths
import nodes

from ...comfy_internals.host import provenance
from ..calls import surroundings
from . import bytecode

NODE = "self"  # The root of the running node's object.
NODE_CLASS = f"{NODE}:__class__"
MISSING = object()  # The value of a variable that does not exist.
MAX_SHOWN_CHARACTERS = 80
LIBRARY = "site-packages/"  # It precedes a library's module. No result of name_pack has a hyphen.
# It matches the modules of PyTorch, which has its own comparison, of progress bars, and of ComfyUI's memory management
# and kernels.
IGNORED_LIBRARIES = re.compile(r"(torch|tqdm|comfy_\w+)(\..*)?")

Namespace = dict[str, Any]  # The global variables of a Python module.


def read_members(owner: Any) -> Mapping[str, Any]:
    """Returns the attributes that an object, a class or a module stores itself."""
    if issubclass(type(owner), type):
        return vars(owner)
    try:
        members: Mapping[str, Any] = object.__getattribute__(owner, "__dict__")
    except (AttributeError, TypeError):
        return {}
    return members


def read(owner: Any, name: str) -> Any:
    """Returns a variable or MISSING. owner is a Namespace, a class, which also inherits, or another object."""
    if type(owner) is dict:
        return owner.get(name, MISSING)
    for each in owner.__mro__ if issubclass(type(owner), type) else [owner]:
        if name in (members := read_members(each)):
            return members[name]
    return MISSING


def join(label: str, name: str) -> str:
    return f"{label}.{name}" if ":" in label else f"{label}:{name}"


def is_of_comfyui(label: str) -> bool:
    return label.startswith("comfy.")


def is_of_library(label: str) -> bool:
    return label.startswith(LIBRARY)


def is_outside_packs(label: str) -> bool:
    return is_of_comfyui(label) or is_of_library(label)


def show(label: str) -> str:
    """Returns the name that a programmer would write, such as "impact.wildcards.wildcard_dict"."""
    root, _, path = label.partition(":")
    pack, _, module = root.partition("/")
    return f"{module or pack}.{path}"[-MAX_SHOWN_CHARACTERS:]


def name_pack(path: str) -> str:
    """Returns a name that is equal on each PC, although each installer spells a pack's folder in its own way."""
    return re.sub(r"\W|_|comfyui", "", os.path.basename(path).removesuffix(".py").lower())


def list_installed_packs() -> list[str]:
    folders = filter(os.path.isdir, folder_paths.get_folder_paths("custom_nodes"))
    return [os.path.join(folder, name) for folder in folders for name in os.listdir(folder)]


class Modules:
    """Translates between the modules of this process and their labels."""

    def __init__(self, packs: Iterable[str]) -> None:
        """packs has the paths of the node packs."""
        self._packs: dict[str, str] = {}  # The name of each pack, by its paths.
        for path in packs:
            name = name_pack(path)
            self._packs.update({os.path.join(form, ""): name for form in (path, os.path.realpath(path))})
        self._files: dict[str, str | None] = {}  # A cache for _find_pack.
        self._namespaces: dict[str, Namespace] = {}  # By label.
        self._searched_count = 0  # The size of sys.modules at the latest search.
        self._codes: list[types.CodeType] = []  # Those of the packs' functions, from that search.
        self._assigned: dict[str, bool] = {}  # A cache for is_assigned_by_pack.

    def is_pack_file(self, file: str) -> bool:
        return self._find_pack(file) is not None

    def is_pack_class(self, cls: type) -> bool:
        return self.find_class_pack(cls) is not None

    def find_class_pack(self, cls: type) -> str | None:
        """Returns the name of a class's pack. A pack may remove its modules from sys.modules after its import."""
        if (module := sys.modules.get(str(vars(cls).get("__module__")))) is not None:
            return self._find_pack(str(read_members(module).get("__file__", "")))
        functions = (value for value in list(vars(cls).values()) if type(value) is types.FunctionType)
        packs = (self._find_pack(function.__code__.co_filename) for function in functions)
        return next((pack for pack in packs if pack is not None), None)

    def is_pack_object(self, value: Any) -> bool:
        """Returns whether a value stores its attributes in a dictionary, and has only classes of packs."""
        classes = type(value).__mro__[:-1]
        return bool(classes) and all(self.is_pack_class(cls) and "__slots__" not in vars(cls) for cls in classes)

    def name(self, namespace: Mapping[str, Any]) -> str:
        """Returns the label of a pack's or a library's module, or of one with ComfyUI's formulas, or else ""."""
        name = namespace.get("__name__")
        file = namespace.get("__file__")
        if type(name) is not str or type(file) is not str:
            return ""
        if name.startswith("comfy."):
            return "" if name.startswith(surroundings.IGNORED_MODULES) else name
        if (pack := self._find_pack(file)) is None:
            is_library = any(folder in file for folder in provenance.LIBRARY_FOLDERS)
            return LIBRARY + name if is_library and not IGNORED_LIBRARIES.fullmatch(name) else ""
        if os.path.basename(name) != name:  # ComfyUI names a pack's package after its path.
            name = os.path.basename(name).partition(".")[2]
        return f"{pack}/{name}"

    def has_pack_of(self, label: str) -> bool:
        return label.partition("/")[0] in self._packs.values()

    def is_assigned_by_pack(self, name: str) -> bool:
        """Returns whether a pack's function assigns an attribute of that name, other than to its own object."""
        self._search()
        if name not in self._assigned:
            self._assigned[name] = any(bytecode.assigns_attribute(code, name) for code in self._codes)
        return self._assigned[name]

    def find_owner(self, label: str, instance: Any) -> Any:
        """Returns the owner of a variable for read. It is None if this process has not imported that module."""
        root, _, path = label.partition(":")
        owner = instance if root == NODE else self._find_namespace(root)
        for name in path.split(".")[:-1] if owner is not None else ():
            owner = type(instance) if owner is instance and name == "__class__" else read(owner, name)
            if not issubclass(type(owner), type) and not self.is_pack_object(owner):
                return MISSING
        return owner

    def _find_pack(self, file: str) -> str | None:
        if file not in self._files:
            folder = os.path.join(file, "")
            names = (name for path, name in self._packs.items() if folder.startswith(path))
            self._files[file] = next(names, None)
            if self._files[file] is not None and provenance.find_file_origin(file) == provenance.DISTORCH:
                self._files[file] = None
        return self._files[file]

    def _find_namespace(self, label: str) -> Namespace | None:
        if is_of_comfyui(label):
            is_compared = label in sys.modules and not label.startswith(surroundings.IGNORED_MODULES)
            return vars(sys.modules[label]) if is_compared else None
        if is_of_library(label):
            namespace: Any = read_members(sys.modules.get(label.removeprefix(LIBRARY)))
            return namespace if self.name(namespace) == label else None
        if label not in self._namespaces:
            self._search()
        return self._namespaces.get(label)

    def _search(self) -> None:
        """Finds the packs' modules, including those that only their node classes still reach."""
        if self._searched_count == len(sys.modules):
            return
        self._searched_count = len(sys.modules)
        self._codes = []
        self._assigned = {}
        pending: list[Any] = [*sys.modules.copy().values(), *nodes.NODE_CLASS_MAPPINGS.values()]
        seen: set[int] = set()
        while pending:
            value = pending.pop()
            kind = type(value)
            if kind in (staticmethod, classmethod):
                pending.append(value.__func__)
            elif issubclass(kind, type) and id(value) not in seen:
                seen.add(id(value))
                pending += [*vars(value).values(), *value.__bases__]
            elif kind is types.FunctionType or issubclass(kind, types.ModuleType):
                if kind is types.FunctionType and self.is_pack_file(value.__code__.co_filename):
                    self._codes.append(value.__code__)
                namespace: Any = value.__globals__ if kind is types.FunctionType else read_members(value)
                if id(namespace) not in seen and (label := self.name(namespace)) and not is_outside_packs(label):
                    self._namespaces.setdefault(label, namespace)
                    pending += list(namespace.values())
                seen.add(id(namespace))
