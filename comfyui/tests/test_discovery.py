# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Clusters on the local network. Nothing is asked here: transport/mdns does that in a
network of its own, with this search.
"""

import os
import random
import socket
import ssl
import stat
import unittest.mock

import case
from comfyui.cluster import client, connection, discovery
from comfyui.sidebar import page
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.cluster.endpoint import machine
from comfyui.errors import ClusterError

USER = os.environ["DISTORCH_TEST_USER"]

# What transport/mdns answers for a cluster 1f on anna, at 10.203.0.1:7801.
ANSWER = bytes.fromhex(
    "004d84000001000100000003095f646973746f726368045f746370056c6f63616c00000c0001c00c000c00010000000a000e0b6469"
    "73746f7263682d3166c00cc032002100010000000a0019000000001e790b646973746f7263682d3166056c6f63616c00c032001000"
    "010000000a001f09747874766572733d310a636c75737465723d316609686f73743d616e6e610b646973746f7263682d3166c01b00"
    "0100010000000a00040acb0001"
)
FOUND = discovery.Found("1f", "anna", ("10.203.0.1", 7801))


class Answers(unittest.TestCase):
    def test_read(self):
        self.assertEqual(discovery.read(ANSWER), [FOUND])

    def test_damaged(self):
        """Anyone may answer anything."""
        for n in range(len(ANSWER)):
            self.assertEqual(discovery.read(ANSWER[:n]), [])
        draw = random.Random(1)
        for _ in range(3000):
            packet = bytearray(ANSWER)
            for _ in range(draw.randint(1, 4)):
                packet[draw.randrange(len(packet))] = draw.randrange(256)
            self.assertLessEqual(len(discovery.read(bytes(packet))), 4)


class Offers(case.Connected):
    def setUp(self):
        super().setUp()
        self.path = os.path.join(USER, "distorch.txt")
        self.searches = []
        for where, name, value in ((discovery, "search", self.search), (client, "elsewhere", lambda addresses: True)):
            patch = unittest.mock.patch.object(where, name, value)
            patch.start()
            self.addCleanup(patch.stop)

    def search(self):
        self.searches.append(1)
        return [FOUND, *self.others] if hasattr(self, "others") else [FOUND]

    def test_offered_until_connected(self):
        line = os.environ.pop("DISTORCH_CONNECTION")
        offered = page.clusters()
        self.assertEqual(offered["clusters"], [{"cluster": "1f", "machine": "anna", "address": "10.203.0.1:7801"}])
        for bad in ("", "distorch1.e30", self.server.line("of nobody")):
            with self.assertRaises(ClusterError):
                page.connect(bad)
            self.assertFalse(os.path.exists(self.path))
        with open(self.path, "w", encoding="utf-8") as f:  # which others may read
            f.write("\n")
        os.chmod(self.path, 0o644)
        endpoint_state.cluster.listing()
        self.assertEqual(page.connect(f"  {line}\n")["address"], self.server.address)
        self.addCleanup(os.remove, self.path)
        self.assertIn("there (deployment)", endpoint_state.cluster.listing().names())
        self.assertEqual(stat.S_IMODE(os.stat(self.path).st_mode), 0o600)
        self.assertEqual(connection.find().token, connection.parse(line, "").token)
        self.assertEqual(page.clusters(), {"connected": True, "clusters": []})
        with open(self.path, "w", encoding="utf-8") as f:
            f.write("\n")
        self.assertEqual(page.clusters(), offered)
        self.assertEqual(len(self.searches), 2)

    def test_moved(self):
        """A cluster that is found at another address is used there; one of another id is not."""
        host, port = self.server.address.split(":")
        line = self.server.line(addresses=["127.0.0.1:1"])
        moved = discovery.Found("test", "bert", (host, int(port)))
        with unittest.mock.patch.object(client, "of_cluster", lambda ca, cluster: cluster == "test"):
            asked = client.Client(connection.parse(line, ""))
            self.addCleanup(asked.close)
            with self.assertRaises(ClusterError):
                asked.get("/v1")
            with self.assertRaises(ClusterError):
                asked.get("/v1")
            self.assertEqual(len(self.searches), 1, "each search takes a second")
            asked = client.Client(connection.parse(line, ""))
            self.addCleanup(asked.close)
            self.others = [moved]
            self.assertTrue(asked.get("/v1"))
            self.assertEqual(asked.name, self.server.address)


class WithoutNetwork(case.Connected):
    """Only loopback can be dialled."""

    def setUp(self) -> None:
        super().setUp()
        self.dialled: list[tuple[str, int]] = []
        self.found: list[discovery.Found] = []
        connect = socket.create_connection

        def dial(address: tuple[str, int], timeout: float) -> socket.socket:
            self.dialled.append(address)
            if address[0] != client.LOOPBACK:
                raise OSError("network is unreachable")
            return connect(address, timeout)

        for where, name, value in ((socket, "create_connection", dial), (discovery, "search", lambda: self.found)):
            patch = unittest.mock.patch.object(where, name, value)
            patch.start()
            self.addCleanup(patch.stop)
        self.port = int(self.server.address.split(":")[1])
        self.asked = client.Client(connection.parse(self.server.line(addresses=[f"192.0.2.1:{self.port}"]), ""))
        self.addCleanup(self.asked.close)

    def test_own_coordinator_is_reached_over_loopback(self) -> None:
        self.assertTrue(self.asked.get("/v1"))
        self.assertEqual(self.dialled, [(client.LOOPBACK, self.port)])

    def test_other_clusters_are_neither_reported_nor_accumulated(self) -> None:
        self.found = [discovery.Found("test", "liar", (f"192.0.2.{i}", 7801)) for i in range(10, 200)]
        with (
            unittest.mock.patch.object(self.asked, "_context", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)),  # trusts no CA
            unittest.mock.patch.multiple(client, of_cluster=lambda ca, cluster: True, LOOK_SECONDS=0),
        ):
            for _ in range(4):
                self.dialled.clear()
                with self.assertRaisesRegex(ClusterError, r"does not answer \(192.0.2.1:\d+: network is unreachable\)"):
                    self.asked.get("/v1")
        self.assertEqual(len(self.dialled), 2 * (2 + client.FOUND_LIMIT))

    def test_own_node_is_local_without_its_address(self) -> None:
        here = socket.gethostname()
        for host, is_on_loopback, want in ((here, True, ("den",)), (here, False, ()), ("behind-a-tunnel", True, ())):
            asked = unittest.mock.Mock(is_on_loopback=is_on_loopback)
            den = {"name": "den", "address": "192.0.2.1:7800", "devices": [{}], "coordinator_host": host}
            asked.get.return_value = {"nodes": [den]}
            with unittest.mock.patch.object(endpoint_state, "machine", machine.Machine()), unittest.mock.patch.dict(os.environ):
                os.environ.pop(machine.VARIABLE, None)
                endpoint_state.machine.report(asked)
                self.assertEqual(endpoint_state.machine.nodes, want)
