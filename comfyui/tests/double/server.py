# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the routes of the queue, over HTTP. In a test's own process, tests/server.py hides this module."""

import asyncio
import http.server
import itertools
import types
import urllib.parse
import uuid

import execution
import script
from aiohttp import web


class PromptServer:
    instance = None

    def __init__(self, loop, asset_manager):
        PromptServer.instance = self
        self.loop = loop
        self.app = types.SimpleNamespace(frozen=False, on_startup=[], middlewares=[])
        self.routes = web.RouteTableDef()
        self.prompt_queue = execution.PromptQueue(self)
        self.client_id = None
        self.last_node_id = None
        self.last_prompt_id = None
        self._numbers = itertools.count()
        self.on_prompt_handlers = []

    def queue_updated(self):
        self.send_sync("status", {})

    def send_sync(self, event, data, sid=None):
        if event != "status":
            script.record("message", event=event, data=data)

    def send_progress_text(self, text, node_id, sid=None):
        script.record("text", prompt=self.last_prompt_id, node=node_id, text=text)

    def add_on_prompt_handler(self, handler):
        self.on_prompt_handlers.append(handler)

    def trigger_on_prompt(self, json_data):
        for handler in self.on_prompt_handlers:
            json_data = handler(json_data)
        return json_data

    def add_routes(self):
        self.routes.get("/history")(self._read_history)
        self.routes.post("/prompt")(self._queue_prompt)
        self.routes.post("/queue")(self._delete_prompts)
        self.routes.post("/interrupt")(self._interrupt)
        self.routes.post("/free")(self._free)

    async def serve(self, host, port):
        for start in self.app.on_startup:
            await start(self.app)
        self.app.frozen = True
        listener = http.server.ThreadingHTTPServer((host, port), _Handler)
        await asyncio.to_thread(listener.serve_forever)

    async def _read_history(self, request):
        """The query prompt_id stands for ComfyUI's route /history/{prompt_id}."""
        wanted = request.query.get("prompt_id")
        with self.prompt_queue.mutex:
            entries = self.prompt_queue.history.items()
            return web.json_response({key: entry for key, entry in entries if wanted in (None, key)})

    async def _queue_prompt(self, request):
        body = self.trigger_on_prompt(await request.json())
        prompt_id = str(uuid.uuid4())
        is_valid, error, outputs, _ = await execution.validate_prompt(prompt_id, body["prompt"], None)
        if not is_valid:
            return web.json_response({"error": error}, 400)
        self.prompt_queue.put((next(self._numbers), prompt_id, body["prompt"], body.get("extra_data", {}), outputs))
        return web.json_response({"prompt_id": prompt_id})

    async def _delete_prompts(self, request):
        body = await request.json()
        self.prompt_queue.delete_queue_item(lambda item: body.get("clear") or item[1] in body["delete"])
        return web.json_response({})

    async def _interrupt(self, request):
        self.prompt_queue.interrupt_prompt((await request.json()).get("prompt_id"))
        return web.json_response({})

    async def _free(self, request):
        for name, value in (await request.json()).items():
            self.prompt_queue.set_flag(name, value)
        return web.json_response({})


class _Handler(http.server.BaseHTTPRequestHandler):
    def answer(self):
        server = PromptServer.instance
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = web.Request(body, dict(self.headers), dict(urllib.parse.parse_qsl(query)), self.client_address[0])
        response = web.Response(404, f"there is no route {self.command} {path}")
        if handler := server.routes.handlers.get((self.command, path)):
            response = asyncio.run_coroutine_threadsafe(handler(request), server.loop).result()
        self.send_response(response.status)
        for name, value in response.headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(response.body)

    do_GET = answer
    do_POST = answer

    def log_message(self, *args):
        pass
