# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes ComfyUI's node classes for graph.py, and holds the list of the nodes that may run ahead."""

from __future__ import annotations

import inspect
import os
import sys
from typing import Any

import folder_paths
import nodes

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
EXCLUDED_CLASSES = {"DistorchReceive"}
EXCLUDING_FLAGS = ("OUTPUT_NODE", "API_NODE", "HAS_INTERMEDIATE_OUTPUT", "NOT_IDEMPOTENT")
# Modules of ComfyUI in which a replaced function changes the images of ComfyUI's own nodes.
SAMPLING_MODULES = (
    *("nodes", "comfy.sample", "comfy.samplers", "comfy.sampler_helpers"),
    *("comfy.sd1_clip", "comfy.lora", "comfy.model_base", "comfy.model_sampling"),
)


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
        patching = self._patching = _find_patching_packs() - {self._own_pack}
        self.packs = [self._own_pack, *sorted(patching)]  # that a child imports at its start
        unlisted = sorted(_pack_name(pack) for pack in patching if _pack_name(pack) not in allowed)
        self.obstacle = f"the pack {unlisted[0]} changes ComfyUI's sampling and is not in {LIST_FILE}" if unlisted else ""

    def is_current(self, allowed: frozenset[str]) -> bool:
        """Returns False if the user's list has changed, or a pack has replaced or restored a function meanwhile."""
        return allowed == self.allowed and _find_patching_packs() - {self._own_pack} == self._patching

    def classify(self, name: str) -> NodeClass:
        if name not in self._classes:
            cls = nodes.NODE_CLASS_MAPPINGS[name]
            lazy_check = getattr(cls, "check_lazy_status", None)
            self._classes[name] = NodeClass(
                outputs=tuple(str(kind) if isinstance(kind, str) else "COMBO" for kind in cls.RETURN_TYPES),
                is_allowed=self._is_allowed(name, cls),
                is_ours=find_pack(_source_file(cls)) == self._own_pack,
                is_lazy=lazy_check is not None and not lazy_check.__module__.startswith("comfy_api."),
            )
        return self._classes[name]

    def find_modules(self, prompt: Prompt) -> list[str]:
        """Returns the paths that a child must import for a prompt, beside ComfyUI's nodes.py and this pack."""
        classes = filter(None, (nodes.NODE_CLASS_MAPPINGS.get(node["class_type"]) for node in prompt.values()))
        paths = {find_pack(file) or file for file in map(_source_file, classes)}
        return sorted(paths - {nodes.__file__, *self.packs})

    def _is_allowed(self, name: str, cls: Any) -> bool:
        if name in EXCLUDED_CLASSES or any(getattr(cls, flag, False) for flag in EXCLUDING_FLAGS):
            return False
        if isinstance(choice := getattr(cls, ATTRIBUTE, None), bool):
            return choice
        file = _source_file(cls)
        if pack := find_pack(file):
            return pack == self._own_pack or bool({name, _pack_name(pack)} & self.allowed)
        folder, module = os.path.split(file)
        return file == nodes.__file__ or os.path.basename(folder) == "comfy_extras" and module not in EXCLUDED_MODULES


def _find_patching_packs() -> set[str]:
    """Returns the packs that have replaced a function or method in SAMPLING_MODULES. A child would lack the change."""
    members = [value for name in SAMPLING_MODULES if name in sys.modules for value in vars(sys.modules[name]).values()]
    members += [value for cls in members if inspect.isclass(cls) for value in vars(cls).values()]
    files = {value.__code__.co_filename for value in members if inspect.isfunction(value)}
    return set(map(find_pack, files)) - {""}
