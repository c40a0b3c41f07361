# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The report of this machine's nodes to the coordinator."""

import unittest
from unittest import mock

from comfyui.cluster.endpoint import machine
from comfyui.errors import ClusterError

DEN = {"name": "den", "address": "127.0.0.1:7800", "devices": [{}]}
ATTIC = {"name": "attic", "address": "192.0.2.1:7800", "devices": [{}]}


class Report(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 0.0
        self.machine = machine.Machine(lambda: self.now)
        self.client = mock.Mock()

    def report(self, *nodes: object, after: float = machine.REFRESH_SECONDS, absent: str = "") -> list[tuple[str, ...]]:
        """Returns all reports so far."""
        self.now += after
        self.client.get.return_value = {"nodes": nodes, "absent": [{"name": name} for name in absent.split()]}
        self.machine.report(self.client)
        return [call.args[2]["nodes"] for call in self.client.send.call_args_list]

    def test_only_changes_are_reported(self) -> None:
        self.assertEqual(self.report(ATTIC), [()])
        self.assertEqual(self.report(ATTIC, DEN, after=1), [()])
        self.assertEqual(self.report(ATTIC, DEN), [(), ("den",)])
        self.assertEqual(self.report(DEN), [(), ("den",)])

    def test_the_own_gpu_is_reported_once_it_is_known(self) -> None:
        self.report(DEN)
        self.machine.gpus = ("den/cuda:0",)
        self.now += machine.REFRESH_SECONDS
        self.machine.report(self.client)
        bodies = [call.args[2] for call in self.client.send.call_args_list]
        self.assertEqual(bodies, [{"nodes": ("den",)}, {"nodes": ("den",), "devices": ("den/cuda:0",)}])

    def test_a_failed_report_does_not_stop_a_run(self) -> None:
        self.client.send.side_effect = ClusterError("no leader", "unavailable")
        self.report(DEN)
        self.assertEqual(self.machine.nodes, ("den",))
        self.assertEqual(len(self.report(DEN)), 2)

    def test_comfyui_is_reported_once(self) -> None:
        self.machine.describe_comfyui = lambda: {"version": "0.50.0"}
        self.client.get.return_value = {"nodes": [DEN]}
        with mock.patch.object(machine.connection, "given", return_value=True):
            self.machine.report_if_connected(lambda: self.client)
        self.report(DEN)
        bodies = [call.args[2] for call in self.client.send.call_args_list]
        self.assertEqual(bodies, [{"nodes": ("den",)}, {"nodes": ("den",), "comfyui": {"version": "0.50.0"}}])

    def test_a_restarting_agent_stays_reported(self) -> None:
        self.assertEqual(self.report(ATTIC, DEN), [("den",)])
        self.assertEqual(self.report(ATTIC, absent="den"), [("den",)])
        self.assertEqual(self.report(), [("den",)])
        self.assertEqual(self.report(ATTIC), [("den",), ()])  # It was removed from the cluster.

    def test_a_restarted_comfyui_waits_for_its_agent(self) -> None:
        self.assertEqual(self.report(ATTIC, absent="den"), [])
        self.assertEqual(self.report(ATTIC, DEN, after=machine.RETRY_SECONDS), [("den",)])

    def test_a_pc_that_stays_off_does_not_prevent_the_report(self) -> None:
        self.assertEqual(self.report(ATTIC, absent="cellar"), [])
        self.assertEqual(self.report(ATTIC, absent="cellar", after=machine.AGENT_START_SECONDS), [()])

    def test_the_report_follows_the_connection_and_the_coordinator(self) -> None:
        self.client.get.side_effect = [ClusterError("the coordinator is starting", "unavailable"), {"nodes": [DEN]}]
        for is_connected, reports in ((False, 0), (True, 0), (True, 1)):
            self.now += machine.RETRY_SECONDS
            with mock.patch.object(machine.connection, "given", return_value=is_connected):
                self.machine.report_if_connected(lambda: self.client)
            self.assertEqual(self.client.send.call_count, reports)
