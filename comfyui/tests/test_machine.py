# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The report of this machine's nodes to the coordinator."""

import unittest
from unittest import mock

from comfyui.endpoint import machine
from comfyui.errors import ClusterError

DEN = {"name": "den", "address": "127.0.0.1:7800", "devices": [{}]}
ATTIC = {"name": "attic", "address": "192.0.2.1:7800", "devices": [{}]}


class Report(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 0.0
        self.machine = machine.Machine(lambda: self.now)
        self.client = mock.Mock()

    def report(self, *nodes: object, after: float = machine.REFRESH_SECONDS) -> list[tuple[str, ...]]:
        """Returns all reports so far."""
        self.now += after
        self.client.get.return_value = {"nodes": nodes}
        self.machine.report(self.client)
        return [call.args[2]["nodes"] for call in self.client.send.call_args_list]

    def test_only_changes_are_reported(self) -> None:
        self.assertEqual(self.report(ATTIC), [()])
        self.assertEqual(self.report(ATTIC, DEN, after=1), [()])
        self.assertEqual(self.report(ATTIC, DEN), [(), ("den",)])
        self.assertEqual(self.report(DEN), [(), ("den",)])

    def test_an_older_coordinator_does_not_stop_a_run(self) -> None:
        self.client.send.side_effect = ClusterError("there is no route PUT /v1/client/machine", "not_found")
        self.report(DEN)
        self.assertEqual(self.machine.nodes, ("den",))
        self.assertEqual(len(self.report(DEN)), 2)  # it may have been upgraded
