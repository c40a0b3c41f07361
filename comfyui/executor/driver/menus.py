# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Adds the files of other PCs to the menus of ComfyUI's nodes, against which ComfyUI also validates prompts.

ComfyUI's listing of its folders stays as it is, because other packs open the files in it.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import nodes

from ...cluster import connection
from ...cluster.endpoint import state as endpoint_state
from ...prompts import moves
from ...workers import settings
from . import menu_folders

log = logging.getLogger("distorch")

REFRESH_SECONDS = 10.0  # The cluster's files are read this often.
MIN_REFRESH_SECONDS = 2.0  # The same while ComfyUI reads its menus.
OWN = "Distorch"  # These node classes list the cluster's files by themselves.

AddNames = Callable[[str, Sequence[Any]], list[Any]]  # Takes an input's name and options, and returns new options.


class Menus:
    """A background thread reads the cluster, so that no menu waits for it."""

    def __init__(self, on_refresh: Callable[[], None]) -> None:
        self._on_refresh = on_refresh
        self._settings = settings.DEFAULTS
        self._wake = threading.Event()
        self._has_extended_others = False

    def install(self, server: Any) -> None:
        """Begins at the server's start, when ComfyUI has imported the loaders of all packs."""

        async def start(_: Any) -> None:
            endpoint_state.remote_files.load()
            endpoint_state.offered_files.load()
            self.extend_loaders()
            self.extend_others()
            threading.Thread(target=self._refresh_forever, name="distorch-remote-files", daemon=True).start()

        if not server.app.frozen:  # It is if this pack is reloaded while ComfyUI runs.
            server.app.on_startup.append(start)

    def extend_loaders(self) -> None:
        for name, cls in list(nodes.NODE_CLASS_MAPPINGS.items()):
            if folders := moves.find_folders(name):
                _extend_class(cls, functools.partial(self._add_names, name, folders))

    def extend_others(self) -> None:
        """Extends the menus of the nodes that only a guest can run with another PC's file, once a PC offers one."""
        offered = endpoint_state.offered_files
        listed = ((folder, name) for folder in offered.list_folders() for name in offered.list_names(folder))
        if self._has_extended_others or not any(offered.find_holders(*key) for key in listed):
            return
        self._has_extended_others = True
        classes = dict(nodes.NODE_CLASS_MAPPINGS)
        others = {name: cls for name, cls in classes.items() if not (moves.find_folders(name) or name.startswith(OWN))}
        for name, folders in menu_folders.find_all(others).items():
            _extend_class(classes[name], functools.partial(self._add_names, name, folders))

    def _is_enabled(self) -> bool:
        current = settings.read(self._settings)
        self._settings = current
        return current.uses_other_gpus and connection.given()

    def _add_names(self, loader: str, folders: Mapping[str, str], name: str, options: Sequence[Any]) -> list[Any]:
        """Returns an input's own options, followed by the other PCs' files with this system's separator."""
        if name not in folders or not self._is_enabled():
            return list(options)
        self._wake.set()
        known = {option.replace("\\", "/") for option in options if isinstance(option, str)}
        listed = set(endpoint_state.offered_files.list_names(folders[name]))
        if moves.find_folders(loader):
            listed.update(endpoint_state.remote_files.list_names(folders[name]))
        remote = sorted(listed - known)
        return [*options, *(file.replace("/", os.sep) for file in remote if moves.offers_file(loader, file))]

    def _refresh_forever(self) -> None:
        while True:
            timeout = 0.0
            try:
                if self._is_enabled():
                    timeout = REFRESH_SECONDS - MIN_REFRESH_SECONDS
                    endpoint_state.remote_files.refresh(endpoint_state.cluster.client())
                    endpoint_state.offered_files.refresh(endpoint_state.cluster.client())
                    self.extend_others()
                    self._on_refresh()
            except Exception as error:  # The menus keep the remembered files, and the tab shows an outage.
                log.debug("distorch: cannot list the files of the other PCs: %r", error)
            time.sleep(MIN_REFRESH_SECONDS)
            self._wake.wait(timeout)
            self._wake.clear()


def _extend_class(cls: type, add_names: AddNames) -> None:
    if hasattr(cls, "define_schema"):
        _extend_method(cls, "define_schema", functools.partial(_extend_schema, add_names))
    else:
        _extend_method(cls, "INPUT_TYPES", functools.partial(_extend_input_types, add_names))


def _extend_method(cls: type, name: str, extend: Callable[[Any], Any]) -> None:
    """Passes the result of a class method through extend. A subclass, which may load differently, is not affected."""
    original = inspect.getattr_static(cls, name, None)
    if not hasattr(original, "__get__"):
        return

    @functools.wraps(getattr(original, "__func__", original))
    def call_and_extend(owner: type, *args: Any, **kwargs: Any) -> Any:
        result = original.__get__(None, owner)(*args, **kwargs)
        return extend(result) if owner is cls else result

    setattr(cls, name, classmethod(call_and_extend))


def _extend_schema(add_names: AddNames, schema: Any) -> Any:
    """Extends the schema of one of ComfyUI's newer nodes, which builds it again for each call."""
    for declared in schema.inputs:
        if isinstance(getattr(declared, "options", None), list):
            declared.options = add_names(declared.id, declared.options)
    return schema


def _extend_input_types(add_names: AddNames, groups: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a copy, because a class may return the same dictionary each time."""

    def extend(name: str, declared: Any) -> Any:
        if not isinstance(declared, (list, tuple)) or not declared:
            return declared
        kind, *rest = declared
        if isinstance(kind, list):
            return (add_names(name, kind), *rest)
        if kind == "COMBO" and rest and "options" in rest[0]:
            return (kind, {**rest[0], "options": add_names(name, rest[0]["options"])})
        return declared

    shown = (group for group in ("required", "optional") if group in groups)
    return {**groups, **{group: {name: extend(name, each) for name, each in groups[group].items()} for group in shown}}
