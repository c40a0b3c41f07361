# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Serves the routes that a farm's coordinator calls."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

import folder_paths
import nodes as comfy_nodes

from ..setup.route_table import add_route
from . import digests, node_state

DIGEST_WAIT_SECONDS = 2.0  # A request waits this long for files that are being read.
MAX_NAMES = 1000


def serve(server: Any) -> None:
    if server is None:
        return
    from aiohttp import web

    cache = digests.DigestCache()

    @functools.cache
    def start_examination() -> asyncio.Future[dict[str, node_state.Report]]:
        """Runs once, because ComfyUI loads its packs only at its start."""
        folders = folder_paths.folder_names_and_paths.get("custom_nodes", [[]])[0]
        classes = dict(comfy_nodes.NODE_CLASS_MAPPINGS)
        return asyncio.ensure_future(asyncio.to_thread(node_state.examine_all, classes, list(folders)))

    async def report_state(_: Any) -> Any:
        return web.json_response(await asyncio.shield(start_examination()))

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
