# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The routes of Check with my workflow. They change nothing: the page queues a check through ComfyUI's POST /prompt."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

import execution
from aiohttp import web

from ..errors import ClusterError
from ..executor.driver.dispatcher import Dispatcher
from ..setup.route_table import add_route
from ..workers import settings
from . import state as checks_state
from .workflow_turn import plan_check, read_other_gpus


def serve(server: Any, dispatcher: Dispatcher) -> None:
    async def read_latest(_: web.Request) -> web.Response:
        return web.json_response(checks_state.results.latest)

    add_route(server, "GET /distorch/workflow-check", read_latest)
    add_route(server, "POST /distorch/workflow-check/plan", functools.partial(_plan, dispatcher))


async def _plan(dispatcher: Dispatcher, request: web.Request) -> web.Response:
    """Takes the body of POST /prompt.

    Returns the PCs and the node classes that need consent, or status 400 and a reason.
    """
    try:
        if not settings.has_cache():
            raise ClusterError("ComfyUI runs with --cache-none; start it without that flag")
        prompt = (await request.json())["prompt"]
        is_valid, _, outputs, _ = await execution.validate_prompt("", prompt, None)
        if not is_valid:
            raise ClusterError("the workflow is empty or has errors; press Run to see them")
        found = await asyncio.to_thread(plan_check, prompt, list(outputs))
        household = await asyncio.to_thread(read_other_gpus, dispatcher)
    except ClusterError as e:
        return web.Response(status=400, text=str(e))
    except (AttributeError, LookupError, TypeError, ValueError) as e:
        return web.Response(status=400, text=f"the request has no prompt in ComfyUI's API format ({e!r})")
    return web.json_response({"pcs": list(household.others), "unknown_classes": found.list_unknown_classes()})
