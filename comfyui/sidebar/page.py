# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the pack's part of ComfyUI's page asks for: clusters nearby, a connection to one, and the sidebar tab."""

from __future__ import annotations

import asyncio
import uuid

import nodes as comfy_nodes

from ..cluster import connection, discovery
from ..cluster.endpoint import state as endpoint_state
from ..cluster.endpoint import unload
from ..executor import state as executor_state
from ..nodes import quality_prompt
from . import comparison, dashboard, sidebar
from ..checks import report
from ..cluster.client import Client
from ..errors import ClusterError
from ..comfy_internals.host import bundle, request_bodies
from ..setup import route_table


def clusters() -> dict:
    """What the local network offers a ComfyUI without a connection line."""
    if connection.given():
        return {"connected": True, "clusters": []}
    if bundle.is_set_up_in_tab():  # the sidebar offers pairing, and a PC that shares its GPU needs no line
        return {"connected": False, "clusters": []}
    found = [
        {"cluster": f.cluster, "machine": f.machine, "address": f"{f.address[0]}:{f.address[1]}"}
        for f in discovery.search()
    ]
    return {"connected": False, "clusters": found}


def connect(line: str) -> dict:
    """Keeps a connection line that works, in a file that only this user can read."""
    client = Client(connection.parse(line.strip(), "this field"))
    try:
        hello = client.get("/v1", 10)
        name = client.name
    finally:
        client.close()
    connection.save(line)
    endpoint_state.cluster.client()  # another line: the menus begin anew
    return {"cluster": hello.get("cluster", ""), "address": name}


def compare(model: str) -> dict:
    """Returns the parts of a model's workflow that are forecast to be faster in ComfyUI: none without a forecast.

    file_copy is the text about the one-time copy, if a PC needs one.
    """
    try:
        found = comparison.for_model(endpoint_state.cluster, model)
    except ClusterError:
        found = {}
    copy = {"file_copy": found["file_copy"]["text"]} if found.get("file_copy") else {}
    return {"keep_in_comfyui": found.get("keep_in_comfyui") or [], **copy}


def rewrite_for_quality(request: dict) -> dict:
    """Returns the prompt that renders a request's prompt with its method and exactly."""
    method = quality_prompt.Method(int(request.get("state_bits", 0)), bool(request.get("parallel_steps")))
    return quality_prompt.rewrite(request["prompt"], comfy_nodes.NODE_CLASS_MAPPINGS, method, f"compare-{uuid.uuid4().hex[:12]}")


def serve(server):
    """Adds the routes to ComfyUI's server; without one, as in scripts, nobody asks."""
    if server is None:
        return
    from aiohttp import web

    request_bodies.install(server, route_table.list_prompt_paths())
    report.serve(server)
    dashboard.serve(server)
    queue = getattr(server, "prompt_queue", None)
    unload.follow_queue(queue, lambda flags: endpoint_state.cluster.free(flags), defers=executor_state.installation.defers_free)

    async def _clusters(request):
        return web.json_response(await asyncio.to_thread(clusters))

    async def _sidebar(request):
        return web.json_response(await asyncio.to_thread(sidebar.describe, endpoint_state.cluster))

    async def _comparison(request):
        return web.json_response(await asyncio.to_thread(compare, request.query.get("model", "")))

    async def _quality(request):
        try:
            return web.json_response(rewrite_for_quality(await request.json()))
        except ClusterError as e:
            return web.Response(status=400, text=str(e))
        except (AttributeError, LookupError, OverflowError, RecursionError, TypeError, ValueError) as e:
            return web.Response(status=400, text=f"cannot compare: the request has no prompt in ComfyUI's API format ({e!r})")

    async def _unload(request):
        try:
            return web.json_response(await asyncio.to_thread(sidebar.unload, endpoint_state.cluster))
        except ClusterError as e:
            return web.Response(status=502, text=str(e))

    async def _connect(request):
        try:
            return web.json_response(await asyncio.to_thread(connect, await request.text()))
        except (ClusterError, OSError) as e:
            return web.Response(status=400, text=str(e))

    route_table.add_route(server, "GET /distorch/clusters", _clusters)
    route_table.add_route(server, "GET /distorch/sidebar", _sidebar)
    route_table.add_route(server, "GET /distorch/comparison", _comparison)
    route_table.add_route(server, "POST /distorch/quality", _quality)
    route_table.add_route(server, "POST /distorch/unload", _unload)
    route_table.add_route(server, "POST /distorch/connection", _connect)
