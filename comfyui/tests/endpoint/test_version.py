# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack compares the coordinator's protocol number with its own before the first request."""

import pathlib
import re

import server
from case import Connected

from comfyui.cluster.client import MIN_NODE_PROTOCOL
from comfyui.errors import OtherVersion, Unreachable

ABOUT = ("GET", "/v1")
NODES = ("GET", "/v1/nodes")


class Coordinator(Connected):
    def start_old_server(self):
        old = server.Server()
        self.addCleanup(old.close)
        old.about = {}  # as up to 1a1024b5d
        return old

    def test_the_minimum_is_the_protocol_of_this_commits_program(self):
        source = (pathlib.Path(__file__).parents[3] / "internal/base/protocol/protocol.go").read_text(encoding="utf-8")
        self.assertEqual(re.findall(r"(?m)^const Version = (\d+)$", source), [str(MIN_NODE_PROTOCOL)])

    def test_one_with_the_previous_protocol_is_refused(self):
        old = self.start_old_server()
        old.about = {"node_protocol": self.server.about["node_protocol"] - 1}
        self.connect(old.line())
        self.assertRaises(OtherVersion, self.cluster.client().get, "/v1/nodes")

    def test_an_old_one_gets_no_request_until_its_upgrade(self):
        old = self.start_old_server()
        self.connect(old.line())
        client = self.cluster.client()
        with self.assertRaisesRegex(OtherVersion, f"at {old.address} has distorch test.*update distorch on every PC"):
            client.get("/v1/nodes", patience=3600)
        self.assertEqual(old.requests, [ABOUT])
        old.about = self.server.about
        for _ in range(2):
            self.assertTrue(client.get("/v1/nodes")["nodes"])
        self.assertEqual(old.requests, [ABOUT, ABOUT, NODES, NODES])

    def test_an_old_one_beside_a_dead_one_is_no_outage(self):
        old, dead = self.start_old_server(), self.start_old_server()
        self.connect(old.line(addresses=[dead.address, old.address]))
        dead.close()
        with self.assertRaisesRegex(OtherVersion, f"at {old.address} has"):
            self.cluster.client().get("/v1/nodes", patience=5)

    def test_the_restart_of_an_upgraded_one_beside_an_old_one_is_an_outage(self):
        old, upgraded = self.start_old_server(), self.start_old_server()
        upgraded.about = self.server.about
        self.connect(old.line(addresses=[upgraded.address, old.address]))
        self.cluster.client().get("/v1/nodes")
        upgraded.close()
        self.assertRaises(Unreachable, self.cluster.client().get, "/v1/nodes")

    def test_an_upgraded_one_serves_if_only_an_old_one_names_it(self):
        old = self.start_old_server()
        old.coordinators = [old.address, self.server.address]
        self.connect(old.line())
        self.assertTrue(self.cluster.client().get("/v1/nodes")["nodes"])

    def test_an_upgraded_one_serves_beside_an_old_one(self):
        old = self.start_old_server()
        self.connect(self.server.line(addresses=[old.address, self.server.address]))
        self.assertTrue(self.cluster.client().get("/v1/nodes")["nodes"])
        self.assertEqual(old.requests, [ABOUT])
