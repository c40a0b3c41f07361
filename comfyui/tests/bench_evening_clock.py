# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A custom node file of `bench evening`: POST /bench/skip advances the scheduler's clock by a number of seconds.

The benchmark skips the idle part of a pause with it, so that the scheduler's timeouts expire as in the whole pause.
"""

from __future__ import annotations

import os
import sys
from typing import Any

NODE_CLASS_MAPPINGS: dict[str, Any] = {}


def find_dispatcher() -> Any:
    """ComfyUI names the node pack's modules after its folder."""
    state = next(module for name, module in list(sys.modules.items()) if name.endswith(".executor.state"))
    return state.installation.hooks.dispatcher


class SkippingClock:
    def __init__(self, read_time: Any) -> None:
        self._read_time = read_time
        self.skipped_seconds = 0.0

    def __call__(self) -> float:
        return self._read_time() + self.skipped_seconds


def add_route() -> None:
    from aiohttp import web
    from server import PromptServer

    @PromptServer.instance.routes.post("/bench/skip")
    async def skip(request: web.Request) -> web.Response:
        dispatcher = find_dispatcher()
        if not isinstance(dispatcher.clock, SkippingClock):
            dispatcher.clock = SkippingClock(dispatcher.clock)
        dispatcher.clock.skipped_seconds += await request.json()
        dispatcher.poller.wake()
        return web.json_response({})


if not os.environ.get("DISTORCH_LOOKAHEAD_CHILD"):  # A child has no scheduler.
    add_route()
