# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares entries of the table with the modules of this process."""

from __future__ import annotations

import functools
import importlib
import inspect
import pathlib
import sys
from types import ModuleType
from typing import Any

from . import source
from .entry import Entry, Feature, format_signature, parse_version

# A process that has not imported one of these does not use it. Importing it would be slow or have side effects.
_OPTIONAL_MODULES = ("comfy_aimdo", "comfy_kitchen.tensor", "torch._dynamo")
# The same holds for these in a script. A ComfyUI with a server must have them.
_MODULES_OF_SERVER = ("execution", "comfy_execution", "comfy.cli_args")
_FEATURES_OF_SERVER = (Feature.LOOKAHEAD, Feature.BUFFER_RELEASE)


def find_library(entry: Entry) -> tuple[str, str]:
    """Returns the name and the running version of the library that an entry's versions refer to."""
    library, module = ("PyTorch", "torch") if entry.package == "torch" else ("ComfyUI", "comfyui_version")
    return library, read_version(module)


def read_version(module: str) -> str:
    try:
        return str(importlib.import_module(module).__version__)
    except (ImportError, AttributeError):
        return "of an unknown version"


def has_server() -> bool:
    """Returns False in a script that imports only parts of ComfyUI."""
    return all(hasattr(sys.modules.get("server"), name) for name in ("PromptServer", "__file__"))


def is_expected(entry: Entry) -> bool:
    """Returns whether this process must have a name."""
    optional_modules: tuple[str, ...] = _OPTIONAL_MODULES
    if not has_server():
        if entry.package == "server" or entry.feature in _FEATURES_OF_SERVER:
            return False
        optional_modules += _MODULES_OF_SERVER
    if any(entry.module.startswith(name) and name not in sys.modules for name in optional_modules):
        return False
    return entry.is_expected(parse_version(find_library(entry)[1]))


def find_mismatch(entry: Entry) -> str:
    """Describes how this process differs from an entry, or returns "". An optional name must match if it exists."""
    if is_expected(entry):
        return entry.compare(find_signature(entry))
    is_compared = entry.is_optional and entry.signature and entry.applies_to(parse_version(find_library(entry)[1]))
    return entry.compare(found) if is_compared and (found := find_signature(entry)) is not None else ""


def find_signature(entry: Entry) -> str | None:
    """Returns the argument of Entry.compare."""
    try:
        if entry.module == "main":  # It is running as __main__. An import would start a second ComfyUI.
            folder = pathlib.Path(str(importlib.import_module("folder_paths").__file__)).parent
            return source.find_signature(entry, read_source(folder / "main.py"))
        module = importlib.import_module(entry.module)
        owner = functools.reduce(getattr, entry.path[:-1], module)
        if entry.is_attribute:
            is_mentioned = any(source.is_mentioned(entry, read_source(file)) for file in _list_files(module, owner))
            return "" if is_mentioned else None
        value = getattr(owner, entry.path[-1])
    except (ImportError, AttributeError, OSError, SyntaxError):
        return None
    if not entry.signature:
        return ""
    return _describe_function(value, entry.package) if callable(value) else None


def read_source(file: pathlib.Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")


def _list_files(module: ModuleType, owner: Any) -> list[pathlib.Path]:
    """Returns the source files of a module and of a class's bases, because a class may move and be imported again."""
    modules = [module, *(sys.modules.get(base.__module__) for base in getattr(owner, "__mro__", ()))]
    names = (getattr(each, "__file__", None) or "" for each in modules)
    return [pathlib.Path(name) for name in names if name.endswith(".py")]


def _describe_function(value: Any, package: str) -> str:
    """Returns "" for another pack's replacement, whose parameters say nothing about the library's version."""
    function = inspect.unwrap(getattr(value, "__func__", value))
    if not inspect.isfunction(function) or function.__globals__.get("__name__", "").partition(".")[0] != package:
        return ""
    parameters = [
        f"*{p.name}" if p.kind in (p.VAR_POSITIONAL, p.VAR_KEYWORD) else p.name + "=" * (p.default is not p.empty)
        for p in inspect.signature(function).parameters.values()
    ]
    return format_signature(parameters, inspect.iscoroutinefunction(function))
