# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs other packs' prompt handlers when a farm accepts a prompt, and skips them when that prompt is submitted here.

A handler's messages give ComfyUI's page the values for its next prompt, such as a seed, so they cannot wait until the
prompt starts. Like ComfyUI's POST /prompt, these functions run on the server's event loop.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import logging
import os
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any, TypedDict

from . import node_state

HANDLED_KEY = "distorch_handled"  # In the body of POST /prompt, it lists the packs whose handlers have run.

log = logging.getLogger("distorch")


class Handled(TypedDict):
    request: Any  # the changed body of POST /prompt
    packs: list[str]  # whose handlers have run
    messages: list[dict[str, Any]]


def install(server: Any, list_folders: Callable[[], list[str]]) -> None:
    """Makes ComfyUI's POST /prompt obey HANDLED_KEY. list_folders returns the custom_nodes folders."""
    trigger = server.trigger_on_prompt

    def trigger_remaining(json_data: Any) -> Any:
        handled = json_data.pop(HANDLED_KEY, None) if isinstance(json_data, dict) else None
        if not isinstance(handled, list):
            return trigger(json_data)
        handlers, folders = server.on_prompt_handlers, list_folders()
        server.on_prompt_handlers = [each for each in handlers if _name_pack(_find_root(each, folders)) not in handled]
        try:
            return trigger(json_data)
        finally:
            server.on_prompt_handlers = handlers

    server.trigger_on_prompt = trigger_remaining


def find_roots(server: Any, folders: list[str]) -> set[str]:
    """Returns the entries of the custom_nodes folders that have a handler, apart from this pack's."""
    return {_find_root(handler, folders) for handler in server.on_prompt_handlers} - {""}


def run(server: Any, request: Any, skip: Collection[str], folders: list[str]) -> Handled:
    """Runs the handlers in ComfyUI's order, except those of the packs in skip. Their messages reach no socket."""
    packs = set()
    with _capture_messages(server) as messages:
        for handler in server.on_prompt_handlers:
            pack = _name_pack(_find_root(handler, folders))
            if not pack or pack in skip:
                continue
            packs.add(pack)
            try:
                request = handler(request)
            except Exception:  # ComfyUI continues too.
                log.exception("The prompt handler of %s failed.", pack)
    return {"request": request, "packs": sorted(packs), "messages": messages}


def _find_root(handler: Any, folders: list[str]) -> str:
    """Returns the entry of a custom_nodes folder that has a handler's source. It is "" for this pack's handlers."""
    while isinstance(handler, functools.partial):
        handler = handler.func
    function = inspect.unwrap(handler if inspect.isroutine(handler) else type(handler).__call__)
    root = node_state.find_entry(getattr(getattr(function, "__code__", None), "co_filename", ""), folders)
    return "" if root == node_state.find_entry(__file__, folders) else root


def _name_pack(root: str) -> str:
    """Returns the farm's name of a pack, which is ComfyUI's module name in lower case."""
    name = os.path.basename(root)
    return (name.removesuffix(".py") if os.path.isfile(root) else name).lower()


@contextlib.contextmanager
def _capture_messages(server: Any) -> Iterator[list[dict[str, Any]]]:
    """Collects this thread's JSON messages. A running prompt sends its own from another thread, and those pass."""
    messages: list[dict[str, Any]] = []
    send, was_overridden, thread = server.send_sync, "send_sync" in vars(server), threading.get_ident()

    def capture(event: Any, data: Any, sid: Any = None) -> None:
        if threading.get_ident() != thread:
            send(event, data, sid)
        elif isinstance(event, str):
            with contextlib.suppress(TypeError, ValueError):  # ComfyUI cannot send such a message either.
                messages.append({"type": event, "data": json.loads(json.dumps(data))})

    server.send_sync = capture
    try:
        yield messages
    finally:
        if was_overridden:
            server.send_sync = send
        else:
            del server.send_sync
