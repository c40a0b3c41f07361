# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads what this ComfyUI adds to its loaders: command-line flags, and the code of other node packs."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Collection
from typing import Any

import nodes

from ...comfy_internals.host import provenance
from ...prompts import settings

ATTRIBUTE = "DISTORCH_KEEPS_RESULT"  # A wrapper sets it to True on itself if it leaves the loaded model as it is.
UNNAMED_PACK = "another node pack"
# ComfyUI-MultiGPU's copy of comfy.sd.load_state_dict_guess_config only chooses devices.
HARMLESS_WRAPPERS = frozenset((("checkpoint_multigpu", "patched_load_state_dict_guess_config"),))

NamePack = Callable[[str], str]  # returns the name of the pack that holds a source file, or ""


def read_flags() -> frozenset[str]:
    """Returns the flags in the form that prompts/settings.py takes."""
    args = getattr(sys.modules.get("comfy.cli_args"), "args", None)
    flags = {name for name, value in getattr(args, "__dict__", {}).items() if value is True}
    if getattr(sys.modules.get("comfy.memory_management"), "aimdo_enabled", False):
        flags.add(settings.DYNAMIC_VRAM)
    return frozenset(flags)


def find_wrapper(name: str, name_pack: NamePack) -> str:
    """Returns the pack that has wrapped or replaced a node class's code, or "" if none has.

    name may also be the path of a function or a method, such as comfy.sd.load_clip.
    """
    if name.startswith("comfy."):
        package, module, *attributes = name.split(".")
        owner = sys.modules.get(f"{package}.{module}")
        return _find_pack(functools.reduce(lambda value, key: getattr(value, key, None), attributes, owner), name_pack)
    classes = getattr(nodes.NODE_CLASS_MAPPINGS.get(name), "__mro__", ())
    owners = {pack for cls in classes for pack in _list_owners(cls, name_pack)}
    names = {"execute", *(function for cls in classes if isinstance(function := vars(cls).get("FUNCTION"), str))}
    methods = [getattr(cls, method) for cls in classes for method in sorted(names) if method in vars(cls)]
    return next(filter(None, (_find_pack(method, name_pack, owners) for method in methods)), "")


def _list_owners(cls: type, name_pack: NamePack) -> list[str]:
    """Returns the packs that have registered and defined a class.

    It is empty for ComfyUI's classes, and for a class that a pack has itself put into ComfyUI's table.
    """
    parent, _, pack = str(vars(cls).get("RELATIVE_PYTHON_MODULE", "")).partition(".")
    return [pack, name_pack(provenance.find_file(cls)) or pack] if parent == "custom_nodes" else []


def _find_pack(function: Any, name_pack: NamePack, owners: Collection[str] = ()) -> str:
    """Returns the first pack other than the owners that defines a function, or a function that it wraps."""
    for layer in provenance.unwrap(function):
        # ComfyUI's base class of newer nodes lies outside the folders that provenance knows.
        is_node_api = getattr(layer, "__globals__", {}).get("__name__", "").startswith("comfy_api.")
        if provenance.find_origin(layer) != provenance.PACK or is_node_api or _is_harmless(layer):
            continue
        pack = name_pack(provenance.find_file(layer))
        if pack not in owners and (pack or not owners):  # an owner may have code outside its folder
            return pack or UNNAMED_PACK
    return ""


def _is_harmless(function: Any) -> bool:
    is_inherited = hasattr(getattr(function, "__wrapped__", None), ATTRIBUTE)  # functools.wraps copies attributes
    if getattr(function, ATTRIBUTE, None) is True and not is_inherited:
        return True
    module = str(getattr(function, "__module__", "")).rpartition(".")[2]
    return (module, getattr(function, "__qualname__", "")) in HARMLESS_WRAPPERS
