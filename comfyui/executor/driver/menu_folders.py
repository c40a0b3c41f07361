# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the inputs of a node class whose menus list a model folder.

The class builds its menus while each folder seems to have one further file. That file then marks the folder's menus.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import folder_paths

log = logging.getLogger("distorch")

MARKER = "distorch-marker-{}.safetensors"


def find_all(classes: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Returns the kind of folder of each such input, by the classes that have one. Other threads see no marker."""
    original = folder_paths.get_filename_list
    thread = threading.get_ident()
    folders: dict[str, str] = {}  # By their markers.
    is_marking = True

    @functools.wraps(original)
    def get_filename_list(folder_name: str) -> Any:
        if not is_marking or threading.get_ident() != thread:
            return original(folder_name)
        folders[marker := MARKER.format(folder_name)] = folder_name
        return [*original(folder_name), marker]

    folder_paths.get_filename_list = get_filename_list
    try:
        menus = {name: dict(_list_menus(name, cls)) for name, cls in classes.items()}
    finally:
        is_marking = False
        if folder_paths.get_filename_list is get_filename_list:  # A pack may have wrapped it meanwhile.
            folder_paths.get_filename_list = original
    found = {
        name: {own: folders[each] for own, options in inputs.items() for each in folders if each in options}
        for name, inputs in menus.items()
    }
    return {name: inputs for name, inputs in found.items() if inputs}


def _list_menus(name: str, cls: Any) -> Iterator[tuple[str, list[Any]]]:
    try:
        if hasattr(cls, "define_schema"):
            inputs = [(declared.id, getattr(declared, "options", None)) for declared in cls.define_schema().inputs]
        else:
            groups = cls.INPUT_TYPES()
            declared = {**(groups.get("required") or {}), **(groups.get("optional") or {})}
            inputs = [(own, _read_options(*entry)) for own, entry in declared.items()]
    except Exception as error:  # It may open each listed file, so it must not get another PC's.
        log.debug("distorch: the menus of %s list only this PC's files: %r", name, error)
        return
    yield from ((own, options) for own, options in inputs if isinstance(options, list))


def _read_options(kind: Any, settings: Any = None, *_: Any) -> Any:
    return settings.get("options") if kind == "COMBO" and isinstance(settings, dict) else kind
