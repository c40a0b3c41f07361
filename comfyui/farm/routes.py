# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Serves the routes that a farm's coordinator calls."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

import folder_paths
import nodes as comfy_nodes

from ..comfy_internals import boundary
from ..setup.route_table import add_route
from . import digests, node_state, prompt_handlers

DIGEST_WAIT_SECONDS = 2.0  # A request waits this long for files that are being read.
MAX_NAMES = 1000


def _list_pack_folders() -> list[str]:
    return list(folder_paths.folder_names_and_paths.get("custom_nodes", [[]])[0])


def serve(server: Any) -> None:
    if server is None:
        return
    from aiohttp import web

    cache = digests.DigestCache()
    can_run_handlers = boundary.is_on(boundary.Feature.PROMPT_HANDLERS)

    @functools.cache
    def start_examination() -> asyncio.Future[dict[str, node_state.Report]]:
        """Runs once, because ComfyUI loads its packs only at its start."""
        classes = dict(comfy_nodes.NODE_CLASS_MAPPINGS)
        return asyncio.ensure_future(asyncio.to_thread(node_state.examine_all, classes, _list_pack_folders()))

    async def report_state(_: Any) -> Any:
        reports, folders = await asyncio.shield(start_examination()), _list_pack_folders()
        roots = prompt_handlers.find_roots(server, folders) if can_run_handlers else set()
        classes = comfy_nodes.NODE_CLASS_MAPPINGS
        with_handler = {name for name, cls in classes.items() if node_state.find_root(cls, folders) in roots}
        return web.json_response(
            {name: {**report, "has_prompt_handler": name in with_handler} for name, report in reports.items()}
        )

    async def run_handlers(request: Any) -> Any:
        try:
            body = await request.json()
        except ValueError:
            body = None
        skip = body.get("skip", []) if isinstance(body, dict) else None
        if not isinstance(skip, list) or not isinstance(body.get("request"), dict):
            return web.Response(status=400, text="The body must be a JSON object with a request and a list skip.")
        return web.json_response(prompt_handlers.run(server, body["request"], skip, _list_pack_folders()))

    async def report_digests(request: Any) -> Any:
        try:
            names = await request.json()
        except ValueError:
            names = None
        if not isinstance(names, list) or len(names) > MAX_NAMES or not all(isinstance(name, str) for name in names):
            return web.Response(status=400, text=f"The body must be a JSON list of at most {MAX_NAMES} file names.")
        found = await asyncio.to_thread(cache.describe, names, DIGEST_WAIT_SECONDS)
        return web.json_response({"digests": found or {}, "pending": found is None})

    add_route(server, "GET /distorch/node-state", report_state)
    add_route(server, "POST /distorch/model-digests", report_digests)
    if can_run_handlers:
        prompt_handlers.install(server, _list_pack_folders)
        add_route(server, "POST /distorch/prompt-handlers", run_handlers)
