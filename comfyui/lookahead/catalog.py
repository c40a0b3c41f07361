# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes ComfyUI's node classes for graph.py, and holds the list of the nodes that may run ahead."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Collection
from typing import Any

import folder_paths
import nodes

from . import fingerprints
from .graph import LIST_FILE, NodeClass, Prompt

ATTRIBUTE = "DISTORCH_LOOKAHEAD"  # a node class sets it to True or False to decide for itself
# Files of comfy_extras whose nodes write files, train, or use the browser or the GPU in their own way.
EXCLUDED_MODULES = {
    "nodes_dataset.py",
    "nodes_glsl.py",
    "nodes_load_3d.py",
    "nodes_multigpu.py",
    "nodes_train.py",
    "nodes_webcam.py",
}
# Two causal samplings on one deployment would evict each other's caches.
EXCLUDED_CLASSES = {"DistorchReceive", "SamplerARVideo"}
EXCLUDING_FLAGS = ("OUTPUT_NODE", "API_NODE", "HAS_INTERMEDIATE_OUTPUT", "NOT_IDEMPOTENT")


def find_pack(file: str) -> str:
    """Returns the path of the pack in custom_nodes that holds a source file, or "" if none does."""
    for folder in folder_paths.get_folder_paths("custom_nodes"):
        prefix = os.path.join(folder, "")
        if file.startswith(prefix):
            return prefix + file[len(prefix) :].split(os.sep)[0]
    return ""


def _source_file(cls: type) -> str:
    return getattr(sys.modules.get(cls.__module__), "__file__", None) or ""


def _pack_name(path: str) -> str:
    return os.path.basename(path).removesuffix(".py")


def read_list() -> frozenset[str]:
    """Returns the names in the user's list."""
    try:
        with open(os.path.join(folder_paths.get_user_directory(), LIST_FILE), "rb") as file:
            raw = file.read(1 << 20)
    except OSError:
        return frozenset()
    text = raw.decode("utf-16" if raw.startswith(b"\xff\xfe") else "utf-8-sig", errors="replace")
    return frozenset(filter(None, (line.partition("#")[0].strip() for line in text.splitlines())))


class Catalog:
    def __init__(self, allowed: frozenset[str]) -> None:
        self.allowed = allowed
        self._own_pack = find_pack(__file__)
        self._classes: dict[str, NodeClass] = {}
        owners = {find_pack(_source_file(cls)) for name, cls in list(nodes.NODE_CLASS_MAPPINGS.items()) if name in allowed}
        # A child imports these at its start. They are in ComfyUI's order, because one patch may wrap another.
        self.packs = [pack for pack in _list_packs() if pack in (self._own_pack, *owners) or _pack_name(pack) in allowed]

    def classify(self, name: str) -> NodeClass:
        if name not in self._classes:
            cls = nodes.NODE_CLASS_MAPPINGS[name]
            lazy_check = getattr(cls, "check_lazy_status", None)
            self._classes[name] = NodeClass(
                outputs=tuple(str(kind) if isinstance(kind, str) else "COMBO" for kind in cls.RETURN_TYPES),
                is_allowed=self._is_allowed(name, cls),
                is_unknown=self._is_unknown(name, cls),
                is_ours=find_pack(_source_file(cls)) == self._own_pack,
                is_lazy=lazy_check is not None and not lazy_check.__module__.startswith("comfy_api."),
            )
        return self._classes[name]

    def find_modules(self, prompt: Prompt) -> list[str]:
        """Returns the paths that a child must import for a prompt, beside ComfyUI's nodes.py and this pack."""
        classes = filter(None, (nodes.NODE_CLASS_MAPPINGS.get(node["class_type"]) for node in prompt.values()))
        paths = {find_pack(file) or file for file in map(_source_file, classes)}
        return sorted(paths - {nodes.__file__, *self.packs})

    def _is_unknown(self, name: str, cls: Any) -> bool:
        pack = find_pack(_source_file(cls))
        is_listed = getattr(cls, ATTRIBUTE, None) is True or bool({name, _pack_name(pack)} & self.allowed)
        return pack not in ("", self._own_pack) and not is_listed

    def _is_allowed(self, name: str, cls: Any) -> bool:
        if name in EXCLUDED_CLASSES or any(getattr(cls, flag, False) for flag in EXCLUDING_FLAGS):
            return False
        if isinstance(choice := getattr(cls, ATTRIBUTE, None), bool):
            return choice
        file = _source_file(cls)
        if find_pack(file):
            return not self._is_unknown(name, cls)
        folder, module = os.path.split(file)
        return file == nodes.__file__ or os.path.basename(folder) == "comfy_extras" and module not in EXCLUDED_MODULES


def make_scanner() -> fingerprints.Scanner:
    return fingerprints.Scanner(os.path.dirname(folder_paths.__file__), find_pack)


class Comparer:
    """Compares the code of this process with a child's. Any thread may use it."""

    def __init__(self) -> None:
        self._lock, self._scanner = threading.Lock(), make_scanner()
        self._writers: dict[str, str] = {}  # the pack that assigns to a name
        self._read_files: set[str] = set()
        self._module_count = 0  # when _writers was updated

    def find_obstacle(self, theirs: fingerprints.Table, classes: Collection[str], packs: Collection[str]) -> str:
        """Returns why the child would compute these node classes differently, or "". The child has imported packs."""
        with self._lock:
            found = fingerprints.find_difference(self._scanner.scan(theirs), theirs, classes, self._find_writer)
        if found is None:
            return ""
        name = found.name.rpartition(os.sep)[2].partition(".#")[0]
        if not found.pack:
            return f"{name} was patched or updated after ComfyUI had imported it"
        if found.pack in packs:
            return f"the pack {_pack_name(found.pack)} changes {name} while ComfyUI runs"
        return f"the pack {_pack_name(found.pack)} changes {name} and is not in {LIST_FILE}"

    def _find_writer(self, name: str) -> str:
        if self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            for pack, files in list_other_packs().items():
                for file in set(files) - self._read_files:
                    self._read_source(pack, file)
        return self._writers.get(name, "")

    def _read_source(self, pack: str, file: str) -> None:
        self._read_files.add(file)
        try:
            with open(file, encoding="utf-8", errors="replace") as source:
                self._writers.update(dict.fromkeys(fingerprints.find_assigned_names(source.read()), pack))
        except OSError:
            pass  # the pack was removed while ComfyUI runs


def list_other_packs() -> dict[str, list[str]]:
    return {pack: files for pack, files in _list_packs().items() if pack != find_pack(__file__)}


def _list_packs() -> dict[str, list[str]]:
    """Returns the imported source files of each pack, in the order in which ComfyUI imported the packs."""
    packs: dict[str, list[str]] = {}
    for module in list(sys.modules.values()):
        file = fingerprints.file_of(module)
        if file.endswith(".py") and (pack := find_pack(file)):
            packs.setdefault(pack, []).append(file)
    return packs
