# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds what a node has changed in the modules of one of ComfyUI's models, which all clones of its patcher share.

Loading a model changes its modules too. So the attributes of ComfyUI's memory manager and object patches do not count.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from ...comfy_internals.host import provenance
from ..calls import model_state, pack_code
from ..calls.model_state import MEMORY_MARK

HELPERS = ("latent_format", "model_config")  # These objects of a model are no modules, but clones share them too.

Place = tuple[str, str]  # The path of a module, and the name of an attribute.


class Change(NamedTuple):
    node: str  # The class of the node that made it.
    original: str
    value: str


class Snapshot:
    """Shallow copies of the attributes of all modules. Comparing those takes a few milliseconds."""

    def __init__(self, patcher: Any) -> None:
        self._patcher = patcher
        self._patched = set(patcher.object_patches_backup)
        members = vars(patcher.model).items()
        helpers = [(name, value) for name, value in members if name in HELPERS and hasattr(value, "__dict__")]
        named = (*model_state.name_modules(patcher.model), *helpers)
        self._modules = [(path, each, _copy_members(each)) for path, each in named]

    def list_modules(self) -> list[Any]:
        return [module for _, module, _ in self._modules]

    def list_changes(self, is_patching: bool) -> Iterator[tuple[Place, str, str]]:
        """Yields each place with its old and its new value.

        is_patching is False if the node may have run the model, whose own code then sets further attributes.
        """
        patched = self._patched | self._patcher.object_patches_backup.keys()
        for path, module, before in self._modules:
            after = _copy_members(module)
            with contextlib.suppress(RuntimeError, ValueError):  # A replaced tensor has no truth value.
                if before == after:
                    continue
            settings = getattr(type(module), "__constants__", ())
            for name in before.keys() | after.keys():
                if before.get(name) is after.get(name) or f"{path}.{name}".lstrip(".") in patched:
                    continue
                is_setting = (
                    name in settings or is_patching and bool(path) and name[:1] != "_" and MEMORY_MARK not in name
                )
                old, new = (_describe(members.get(name), is_setting) for members in (before, after))
                if old != new:
                    yield (path, name), old, new


def is_watched(patcher: Any) -> bool:
    """A pack's own kind of model may keep any state in its modules."""
    return provenance.find_origin(patcher.model) == provenance.COMFYUI


def _copy_members(module: Any) -> dict[str, Any]:
    if not isinstance(module, torch.nn.Module):
        return dict(vars(module))
    members = {**vars(module), **module._modules, "__class__": type(module)}
    if module._forward_hooks or module._forward_pre_hooks:
        hooks = (*module._forward_hooks.values(), *module._forward_pre_hooks.values())
        members.update({f"hook {number}": hook for number, hook in enumerate(hooks)})
    return members


def _describe(value: Any, is_setting: bool) -> str:
    """Returns "" for a value that does not count."""
    if isinstance(value, (type, torch.nn.Module)):
        return (value if isinstance(value, type) else type(value)).__qualname__
    if callable(value):
        layers = filter(pack_code.is_of_pack, provenance.unwrap(value))
        return " ".join(getattr(layer, "__qualname__", type(layer).__qualname__) for layer in layers)
    items = value if type(value) in (list, tuple) else [value]
    is_plain = value is not None and len(items) > 0 and all(type(item) in model_state.SCALARS for item in items)
    return repr(value) if is_setting and is_plain else ""
