# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the body of every request to one of the pack's routes, and refuses one that is too large or too deep."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection
from typing import Any

PREFIX = "/distorch/"
MAX_BYTES = 128 << 10  # The longest connection line has half of this.
MAX_DEPTH = 100
TOO_DEEP = f"The request is nested too deeply. Send JSON with at most {MAX_DEPTH} levels."
UNREADABLE = "The request's body cannot be decoded. Send it as UTF-8."


def install(server: Any, prompt_paths: Collection[str]) -> None:
    """Adds a middleware, so that no route can omit the check. It does nothing in a script or at a reload.

    prompt_paths keep the size limit of ComfyUI's own POST /prompt.
    """
    if not hasattr(server, "app") or server.app.frozen:
        return
    from aiohttp import web

    @web.middleware
    async def read_body(request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        path = request.path.removeprefix("/api")
        if not path.startswith(PREFIX) or not request.can_read_body:
            return await handler(request)
        if path not in prompt_paths:
            request = request.clone(client_max_size=MAX_BYTES)
        try:
            text = await request.text()  # aiohttp answers 413 at the limit, and keeps the body for the handler.
        except (LookupError, UnicodeError, web.RequestPayloadError):
            return web.Response(status=400, text=UNREADABLE)
        if await asyncio.to_thread(is_too_deep, text):
            return web.Response(status=400, text=TOO_DEEP)
        return await handler(request)

    server.app.middlewares.append(read_body)


def is_too_deep(text: str) -> bool:
    """Returns False for a text that is not JSON, because only its route knows whether that is an error."""
    try:
        level = [json.loads(text)]
    except RecursionError:
        return True
    except ValueError:
        return False
    for _ in range(MAX_DEPTH):
        containers = [value.values() if isinstance(value, dict) else value for value in level if _is_container(value)]
        level = [value for container in containers for value in container]
    return any(map(_is_container, level))


def _is_container(value: object) -> bool:
    return isinstance(value, (dict, list))
