# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The routes by which the page reports its use and the next prompt, announces a queue, and asks to retry."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import threading
from collections.abc import Iterator
from typing import Any

import execution
from aiohttp import web

from ...scheduler import events
from ...setup.route_table import add_route
from ...workers import settings
from ...workers.job_data import requests
from ...workers.planning.plans import Entry
from .dispatcher import Dispatcher

MAX_ANNOUNCED_PROMPTS = 1_000_000


def serve(server: Any, dispatcher: Dispatcher) -> None:
    async def expect(request: web.Request) -> web.Response:
        """Takes the body of POST /prompt, and queues nothing. An invalid prompt only cancels the previous one.

        The tab shows the prompt's route. It is accepted if a GPU may also prepare it.
        """
        try:
            body = await request.json()
            prompt = body.get("prompt")
            extra_data = body.get("extra_data") or {}
            extra_data = {key: extra_data[key] for key in requests.SHARED_KEYS if key in extra_data}
            stored = settings.read()
            outputs = await _validate(prompt) if prompt and (stored.prepares_next or stored.uses_other_gpus) else []
        except (AttributeError, LookupError, TypeError, ValueError) as e:
            return web.Response(status=400, text=f"the request has no prompt in ComfyUI's API format ({e!r})")
        dispatcher.poller.expect(Entry(math.inf, "", prompt, extra_data, outputs) if outputs else None)
        return web.json_response({"accepted": bool(outputs) and stored.prepares_next})

    async def announce(request: web.Request) -> web.Response:
        """The page posts a queue's prompts one by one, and the first one's route depends on their number."""
        try:
            count = (await request.json())["count"]
        except (LookupError, TypeError, ValueError):
            count = None
        if type(count) is not int or not 1 <= count <= MAX_ANNOUNCED_PROMPTS:
            text = f'send the number of prompts, from 1 to {MAX_ANNOUNCED_PROMPTS}, as in {{"count": 8}}'
            return web.Response(status=400, text=text)
        await asyncio.to_thread(dispatcher.post, events.QueueAnnounced(count))
        return web.json_response({})

    async def note_presence(_: web.Request) -> web.Response:
        await asyncio.to_thread(dispatcher.post, events.UserPresent())
        return web.json_response({})

    async def retry(_: web.Request) -> web.Response:
        await asyncio.to_thread(dispatcher.post, events.RetryRequested())
        return web.json_response({})

    add_route(server, "POST /distorch/next", expect)
    add_route(server, "POST /distorch/presence", note_presence)
    add_route(server, "POST /distorch/queueing", announce)
    add_route(server, "POST /distorch/retry", retry)


@contextlib.contextmanager
def _muting_task() -> Iterator[None]:
    """Drops the running task's records to the root logger. A workflow that the user still edits is often invalid."""
    task = asyncio.current_task()
    thread = threading.get_ident()

    def is_of_other_task(_: logging.LogRecord) -> bool:
        return threading.get_ident() != thread or asyncio.current_task() is not task

    logging.root.addFilter(is_of_other_task)
    try:
        yield
    finally:
        logging.root.removeFilter(is_of_other_task)


async def _validate(prompt: dict[str, Any]) -> list[str]:
    """Returns the output nodes. Validation also converts the values of inputs, as it does for a queued prompt."""
    with _muting_task():
        is_valid, _, outputs, _ = await execution.validate_prompt("", prompt, None)
    return list(outputs) if is_valid else []
