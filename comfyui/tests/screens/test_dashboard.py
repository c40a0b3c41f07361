# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab's link to the dashboard. test/setup/setup.test.mjs opens it with the real program."""

import asyncio
import json
import sys
import types
import unittest
from unittest import mock

import case
from aiohttp import web

from comfyui.cluster import connection
from comfyui.setup import state as setup_state
from comfyui.sidebar import dashboard

# It stands for `distorch open --pipe`.
PROGRAM = """
import sys
print("http://127.0.0.1:9/#code0\\nOpen this link in a browser.", flush=True)
for number, _ in enumerate(sys.stdin, 1):
    print(f"http://127.0.0.1:9/#code{number}", flush=True)
"""


class Dashboard(unittest.TestCase):
    def setUp(self):
        self.is_managed = True
        self.program = PROGRAM
        self.build_command = mock.Mock(side_effect=lambda: [sys.executable, "-c", self.program])
        self.enterContext(mock.patch.object(connection, "is_managed", lambda: self.is_managed))
        self.enterContext(mock.patch.object(dashboard, "_build_command", self.build_command))
        self.enterContext(mock.patch.object(dashboard, "IDLE_SECONDS", 0.01))
        self.enterContext(
            mock.patch.object(setup_state.proxy_detector, "is_proxied", mock.AsyncMock(return_value=False))
        )
        self.addCleanup(self.remove_distorch)
        self.routes = web.RouteTableDef()
        dashboard.serve(types.SimpleNamespace(routes=self.routes))

    def remove_distorch(self):
        self.is_managed = False
        case.join_threads("distorch-dashboard-watch")

    def post(self, peer="127.0.0.1", **headers):
        request = web.Request(b"", {"Host": "127.0.0.1:8188", **headers}, {}, peer)
        answer = asyncio.run(self.routes.handlers["POST", "/distorch/dashboard"](request))
        return answer.status, json.loads(answer.body)["link"] if answer.status == 200 else answer.body.decode()

    def test_each_click_gets_a_new_link_from_one_process(self):
        self.assertEqual([self.post(), self.post()], [(200, f"http://127.0.0.1:9/#code{number}") for number in (0, 1)])
        self.build_command.assert_called_once()

    def test_the_process_ends_when_distorch_is_removed(self):
        self.post()
        self.remove_distorch()
        self.assertEqual(self.post(), (409, dashboard.USE_COMMAND))
        self.is_managed = True
        self.assertEqual(self.post(), (200, "http://127.0.0.1:9/#code0"))

    def test_a_visitor_gets_no_link(self):
        answers = [self.post("192.0.2.7"), self.post(Origin="http://example.com"), self.post(Forwarded="for=192.0.2.7")]
        self.assertEqual([status for status, _ in answers], [403] * 3)
        self.build_command.assert_not_called()

    def test_a_failure_has_the_programs_reason(self):
        self.program = "raise SystemExit('distorch: no coordinator answers')"
        status, text = self.post()
        self.assertEqual(status, 409)
        self.assertIn("cannot be opened: no coordinator answers.", text)
        self.program = PROGRAM
        self.assertEqual(self.post()[0], 200)
