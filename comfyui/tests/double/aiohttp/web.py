# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the requests, responses and route table of ComfyUI's web framework."""

import functools
import json


class _Transport:
    def get_extra_info(self, name):
        return "127.0.0.1", 0


def middleware(function):
    return function


class Request:
    version = (1, 1)

    def __init__(self, body, headers, query, remote):
        self._body = body
        self.headers = headers
        self.query = query
        self.remote = remote
        self.transport = _Transport()
        self.content_type = headers.get("Content-Type", "")

    async def read(self):
        return self._body

    async def text(self):
        return self._body.decode()

    async def json(self):
        return json.loads(self._body)


class Response:
    def __init__(self, status=200, text="", body=b"", headers=None, content_type="text/plain"):
        self.status = status
        self.body = body or text.encode()
        self.headers = {"Content-Type": content_type, **(headers or {})}


def json_response(data, status=200, headers=None):
    return Response(status, json.dumps(data), headers=headers, content_type="application/json")


class RouteTableDef:
    def __init__(self):
        self.handlers = {}  # by method and path
        self.get = functools.partial(self._route, "GET")
        self.post = functools.partial(self._route, "POST")

    def _route(self, method, path):
        def add(handler):
            self.handlers[method, path] = handler
            return handler

        return add
