# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the settings of a model's modules that have changed since it was loaded, such as a padding mode."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from .model_state import MEMORY_MARK, is_patcher, list_helpers, name_modules

SETTING_TYPES = (bool, int, float, str)
CLASS = "__class__"


def _name_parts(model: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    """Yields each module with its path, and the model's plain objects, such as its latent format."""
    yield from name_modules(model)
    helpers = set(map(id, list_helpers(model)))
    yield from ((name, value) for name, value in vars(model).items() if id(value) in helpers and not is_patcher(value))


def is_public(name: str) -> bool:
    """Returns False for the attributes that PyTorch or ComfyUI's memory manager sets."""
    return name[:1] != "_" and name != "training" and MEMORY_MARK not in name


def is_patched(patcher: Any, path: str) -> bool:
    """Returns whether an object patch of a loaded clone has replaced a part or an attribute."""
    return any(path == name or path.startswith(f"{name}.") for name in patcher.object_patches_backup)


class _Part(NamedTuple):
    class_name: str
    names: frozenset[str]  # Of all its attributes.
    settings: dict[str, Any]


class LoadedSettings:
    """The plain attributes and the classes of a model's parts. It holds no reference to the model."""

    def __init__(self, model: torch.nn.Module) -> None:
        # The attributes of the root describe where its weights are.
        self._parts = {path: _read_part(part) for path, part in _name_parts(model) if path}

    def list_changes(self, patcher: Any) -> dict[str, str]:
        """Returns the new value of each changed setting, by its path. It takes a few milliseconds."""
        changes = {}
        for path, part in _name_parts(patcher.model):
            if (loaded := self._parts.get(path)) is None:
                continue
            if loaded.class_name != type(part).__qualname__:
                changes[f"{path}.{CLASS}"] = type(part).__qualname__
            members = vars(part)
            defaults = ((name, getattr(type(part), name, None)) for name in members.keys() - loaded.names)
            for name, old in (*loaded.settings.items(), *(item for item in defaults if _counts(*item))):
                if (new := members.get(name)) is not old and _describe(new) != repr(old):
                    changes[f"{path}.{name}"] = _describe(new)
        return {path: value for path, value in changes.items() if not is_patched(patcher, path)}


def _read_part(part: Any) -> _Part:
    settings = {name: value for name, value in vars(part).items() if _counts(name, value)}
    return _Part(type(part).__qualname__, frozenset(vars(part)), settings)


def _is_plain(value: Any) -> bool:
    return type(value) in SETTING_TYPES or type(value) is tuple and all(map(_is_plain, value))


def _counts(name: str, value: Any) -> bool:
    return _is_plain(value) and is_public(name)


def _describe(value: Any) -> str:
    return repr(value) if _is_plain(value) else type(value).__name__
