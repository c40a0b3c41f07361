# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Each route of setup/route_table.py has a handler, and admits only the callers of its access level."""

import asyncio
import re
import types
import unittest
import urllib.error
from unittest import mock

import sources
from aiohttp import web
from rig.scene import Scene

from comfyui.cluster.endpoint import confirmed_line
from comfyui.setup import guard, route_table
from comfyui.setup import state as setup_state

HOST = {"Host": "127.0.0.1:8188"}
CALLERS = {  # Each has its address and its headers.
    "local": ("127.0.0.1", HOST),
    "code": ("192.0.2.7", {**HOST, guard.TOKEN_HEADER: "valid"}),
    "wrong code": ("192.0.2.7", {**HOST, guard.TOKEN_HEADER: "expired"}),
    "other PC": ("192.0.2.7", HOST),
    "farm's client": ("127.0.0.1", {**HOST, "Via": "1.1 distorch"}),
    "other website": ("127.0.0.1", {**HOST, "Origin": "http://example.com"}),
}
ANYONE = set(CALLERS)
OWNER = {"local", "code"}
# This repeats the product's table on purpose, so that changing an access level takes two edits.
ADMITTED = {
    "GET /distorch/clusters": ANYONE,
    "GET /distorch/comparison": ANYONE,
    "GET /distorch/node-state": ANYONE,
    "GET /distorch/owner": ANYONE,
    "GET /distorch/report": ANYONE,
    "GET /distorch/setup": OWNER,
    "GET /distorch/sidebar": ANYONE,
    "GET /distorch/workflow-check": ANYONE,
    "POST /distorch/check-status": OWNER,
    "POST /distorch/connection": OWNER,
    "POST /distorch/dashboard": {"local"},
    "POST /distorch/model-digests": ANYONE,
    "POST /distorch/next": ANYONE,
    "POST /distorch/owner": ANYONE,
    "POST /distorch/presence": ANYONE,
    "POST /distorch/prompt-handlers": ANYONE,
    "POST /distorch/quality": ANYONE,
    "POST /distorch/queueing": ANYONE,
    "POST /distorch/retry": ANYONE,
    "POST /distorch/setup": OWNER,
    "POST /distorch/unload": ANYONE,
    "POST /distorch/workflow-check/plan": ANYONE,
}
ADMITTED_IF_UNPAIRED = {**ADMITTED, "POST /distorch/connection": ANYONE}


class AccessLevels(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.enterContext(mock.patch.object(setup_state.owner_codes, "has_session", "valid".__eq__))
        self.enterContext(
            mock.patch.object(setup_state.proxy_detector, "is_proxied", mock.AsyncMock(return_value=False))
        )

    def list_admitted(self, name):
        server = types.SimpleNamespace(routes=web.RouteTableDef())
        handler = mock.AsyncMock(return_value=web.Response())
        route_table.add_route(server, name, handler)
        admitted = set()
        for caller, (address, headers) in CALLERS.items():
            answer = asyncio.run(server.routes.handlers[tuple(name.split())](web.Request(b"", headers, {}, address)))
            if answer.status != 403:
                admitted.add(caller)
        self.assertEqual(handler.await_count, len(admitted), "a refused request has reached the handler")
        return admitted

    def test_each_route_admits_only_its_callers(self):
        for is_paired, expected in ((True, ADMITTED), (False, ADMITTED_IF_UNPAIRED)):
            with mock.patch.object(confirmed_line, "is_required", return_value=is_paired):
                self.assertEqual({name: self.list_admitted(name) for name in route_table.ROUTES}, expected)

    def test_no_module_bypasses_the_table(self):
        """A pack that cannot start cannot import the table. It serves only the tab's route, which admits anyone."""
        users = {
            path
            for path, source in sources.read_files().items()
            if re.search(r'server\.routes|"routes"|\.router\b', source)
        }
        self.assertEqual(users, {"setup/route_table.py", "sidebar/turned_off.py"})


class RunningComfyUI(Scene):
    def request_status(self, name):
        method, path = name.split()
        try:
            self.comfyui.request(path, {} if method == "POST" else None, {"X-Forwarded-For": "192.0.2.7"})
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        return 200

    def test_each_route_has_a_handler_and_refuses_a_visitor_as_listed(self):
        for name, admitted in ADMITTED_IF_UNPAIRED.items():
            with self.subTest(name):
                self.assertIn(self.request_status(name), (200, 400) if admitted == ANYONE else (403,))
