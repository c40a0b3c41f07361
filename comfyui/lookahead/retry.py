# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The route of the sidebar's buttons Try my other PCs again and Try again."""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp import web

from .dispatcher import Dispatcher


def serve(server: Any, dispatcher: Dispatcher) -> None:
    async def retry(_: web.Request) -> web.Response:
        await asyncio.to_thread(dispatcher.retry_returned)
        return web.json_response({})

    server.routes.post("/distorch/retry")(retry)
