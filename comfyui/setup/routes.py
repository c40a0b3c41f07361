# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects the supervisor to ComfyUI's server."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable
from typing import Any

import folder_paths

from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host.running_prompt import CHILD_VARIABLE
from . import marker, screens, visibility
from . import state as setup_state
from .owner_codes import CodeError
from .readiness_screen import apply_readiness
from .route_table import add_route
from .supervisor import Supervisor

MAX_BODY_BYTES = 1024
SHOW_CODE = "show-code"
ENTER_CODE = "enter-code"
NO_STORE = {"Cache-Control": "no-store"}
LOOPBACK_HOSTS = {
    "0.0.0.0": "127.0.0.1",
    "127.0.0.1": "127.0.0.1",
    "localhost": "127.0.0.1",
    "::": "[::1]",
    "::1": "[::1]",
}
BAD_CLICK = f"The request must be a JSON object of at most {MAX_BODY_BYTES} bytes, with only the texts id and value."


def install(server: Any, read_readiness: Callable[[], dict[str, Any]]) -> None:
    """Adds the routes. It does nothing in a script, in a child that samples ahead, or when the pack is reloaded."""
    if os.environ.get(CHILD_VARIABLE) or server is None or not hasattr(server, "app") or server.app.frozen:
        return
    from aiohttp import web

    visibility.mark_default_of_windows()
    supervisor = Supervisor(describe_comfyui)

    async def respond(read_content: Callable[[], dict[str, Any]]) -> Any:
        content = await asyncio.to_thread(read_content)
        screen = await asyncio.to_thread(apply_readiness, content["screen"], read_readiness)
        return web.json_response({**content, "screen": screen}, headers=NO_STORE)

    async def start(_: Any) -> None:
        supervisor.start()
        endpoint_state.machine.start_reporting(endpoint_state.cluster.client)

    server.app.on_startup.append(start)

    async def describe(request: Any) -> Any:
        return await respond(supervisor.describe)

    async def click(request: Any) -> Any:
        if (clicked := await read_click(request)) is None:
            return web.Response(status=400, text=BAD_CLICK)
        return await respond(lambda: supervisor.click(*clicked))

    async def describe_for_visitor(_: Any) -> Any:
        screen = await asyncio.to_thread(lambda: apply_readiness(supervisor.describe()["screen"], read_readiness))
        return web.json_response(screens.summarise(screen), headers=NO_STORE)

    async def prove_ownership(request: Any) -> Any:
        action, code = await read_click(request) or ("", "")
        try:
            if action == ENTER_CODE:
                return web.json_response({"token": setup_state.owner_codes.redeem(code)}, headers=NO_STORE)
            if action == SHOW_CODE:
                await asyncio.to_thread(setup_state.owner_codes.show_code)
                return web.json_response({})
        except CodeError as e:
            return web.Response(status=403, text=str(e))
        return web.Response(status=400, text=f"{BAD_CLICK} The id is {SHOW_CODE} or {ENTER_CODE}.")

    add_route(server, "GET /distorch/setup", describe)
    add_route(server, "POST /distorch/setup", click)
    add_route(server, "GET /distorch/owner", describe_for_visitor)
    add_route(server, "POST /distorch/owner", prove_ownership)


async def read_click(request: Any) -> tuple[str, str] | None:
    """Requires a content type that a form on another website cannot send, even in a browser that omits Origin."""
    return parse_click(await request.read()) if request.content_type == "application/json" else None


def parse_click(body: bytes) -> tuple[str, str] | None:
    """Returns the action and its value, or None if the body has anything else."""
    try:
        found = {"value": "", **json.loads(body)} if len(body) <= MAX_BODY_BYTES else {}
    except (RecursionError, TypeError, ValueError):
        return None
    if set(found) != {"id", "value"} or not all(isinstance(text, str) for text in found.values()):
        return None
    return found["id"], found["value"].strip()


def describe_comfyui() -> dict[str, Any]:
    """Returns the first line for the manager. The URL is "" if ComfyUI does not listen on loopback."""
    args = sys.modules["comfy.cli_args"].args
    host = next((LOOPBACK_HOSTS[name] for name in args.listen.split(",") if name in LOOPBACK_HOSTS), "")
    scheme = "https" if args.tls_keyfile and args.tls_certfile else "http"
    listed = dict(folder_paths.folder_names_and_paths).items()
    return {
        "python": sys.executable,
        "comfyui": getattr(folder_paths, "base_path", os.path.dirname(folder_paths.__file__)),
        "folders": {
            kind: [os.path.abspath(path) for path in entry[0]] for kind, entry in listed if kind != "custom_nodes"
        },
        "comfyui_url": f"{scheme}://{host}:{args.port}" if host else "",
        "guest_command": build_guest_command(),
    }


def build_guest_command() -> list[str]:
    """Returns the command with which this PC's agent starts a guest, also while ComfyUI is not running."""
    pack = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    program = os.path.join(pack, "lookahead", "child", "program.py")
    flags = ["-B", "-s"] if sys.flags.no_user_site else ["-B"]
    return [sys.executable, *flags, program, "--guest", str(marker.find_guest_file())]
