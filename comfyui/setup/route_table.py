# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the pack's HTTP routes with their access levels. A module adds its handler with add_route."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from ..cluster.endpoint import confirmed_line
from . import guard

Handler = Callable[[Any], Awaitable[Any]]

PAIRED = "This ComfyUI is paired, so only its owner can connect it to another cluster."


class Access(enum.Enum):
    ANYONE = enum.auto()  # Each client that can reach ComfyUI.
    OWNER = enum.auto()  # A browser on ComfyUI's PC, or one that has entered a code from its terminal.
    OWNER_IF_PAIRED = enum.auto()  # An unpaired ComfyUI, such as a farm's worker, accepts anyone.
    LOCAL = enum.auto()  # The answer is usable only on ComfyUI's PC, so a code does not count.


class Route(NamedTuple):
    access: Access
    takes_prompt: bool = False  # A prompt may contain images, so the body has the limit of ComfyUI's POST /prompt.


ROUTES = {
    "GET /distorch/clusters": Route(Access.ANYONE),
    "GET /distorch/comparison": Route(Access.ANYONE),
    "GET /distorch/node-state": Route(Access.ANYONE),
    "GET /distorch/owner": Route(Access.ANYONE),
    "GET /distorch/report": Route(Access.ANYONE),
    "GET /distorch/setup": Route(Access.OWNER),
    "GET /distorch/sidebar": Route(Access.ANYONE),
    "GET /distorch/workflow-check": Route(Access.ANYONE),
    "POST /distorch/check-status": Route(Access.OWNER),
    "POST /distorch/connection": Route(Access.OWNER_IF_PAIRED),
    "POST /distorch/dashboard": Route(Access.LOCAL),
    "POST /distorch/model-digests": Route(Access.ANYONE),
    "POST /distorch/next": Route(Access.ANYONE, takes_prompt=True),
    "POST /distorch/owner": Route(Access.ANYONE),
    "POST /distorch/presence": Route(Access.ANYONE),
    "POST /distorch/prompt-handlers": Route(Access.ANYONE, takes_prompt=True),
    "POST /distorch/quality": Route(Access.ANYONE, takes_prompt=True),
    "POST /distorch/queueing": Route(Access.ANYONE),
    "POST /distorch/retry": Route(Access.ANYONE),
    "POST /distorch/setup": Route(Access.OWNER),
    "POST /distorch/unload": Route(Access.ANYONE),
    "POST /distorch/workflow-check/plan": Route(Access.ANYONE, takes_prompt=True),
}


def list_prompt_paths() -> list[str]:
    return [name.partition(" ")[2] for name, route in ROUTES.items() if route.takes_prompt]


def add_route(server: Any, name: str, handler: Handler) -> None:
    """Adds an aiohttp handler for a key of ROUTES. A refused request gets status 403, with the reason as plain text."""
    access = ROUTES[name].access

    async def check_and_handle(request: Any) -> Any:
        from aiohttp import web

        if refusal := await _find_refusal(access, request):
            return web.Response(status=403, text=refusal)
        return await handler(request)

    method, _, path = name.partition(" ")
    getattr(server.routes, method.lower())(path)(check_and_handle)


async def _find_refusal(access: Access, request: Any) -> str:
    if access is Access.ANYONE or access is Access.OWNER_IF_PAIRED and not confirmed_line.is_required():
        return ""
    if access is Access.LOCAL:
        return await guard.find_local_refusal(request)
    refusal = await guard.find_owner_refusal(request)
    return f"{PAIRED} {refusal}" if refusal and access is Access.OWNER_IF_PAIRED else refusal
