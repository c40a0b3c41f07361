# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The reports of children to this PC's agent."""

import json
import unittest
from unittest import mock

import test_cluster
from scripted import make_gpu

from comfyui.cluster import connection
from comfyui.cluster.client import Client
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.scheduler import actions
from comfyui.workers.processes import child_reports, children


class Reporting(unittest.TestCase):
    def setUp(self):
        self.now = 0.0
        self.children = {}
        self.reports = child_reports.ChildReports(lambda: self.children, lambda: self.now)

    def use_client(self, client):
        patch = mock.patch.object(endpoint_state, "cluster", mock.Mock(client=lambda: client))
        patch.start()
        self.addCleanup(patch.stop)


class Reports(Reporting):
    def setUp(self):
        super().setUp()
        self.send = mock.Mock()
        self.use_client(mock.Mock(send=self.send))

    def test_a_killed_childs_job_is_reported_as_ended_once(self):
        self.children = {"a": True}
        self.assertEqual(self.reports.report(), child_reports.WORKING_SECONDS)
        self.children = {}
        self.assertEqual([self.reports.report() for _ in range(2)], [child_reports.IDLE_SECONDS, None])
        sent = [call.args[2]["children"] for call in self.send.call_args_list]
        self.assertEqual(sent, [[{"gpu_uuid": "a", "working": is_working}] for is_working in (True, False)])

    def test_comfyuis_own_load_is_reported_at_once_and_until_it_ends(self):
        with mock.patch.object(self.reports, "wake") as wake:
            for _ in range(2):
                self.reports.set_loading(True)
        wake.assert_called_once_with()
        self.assertEqual(self.reports.report(), child_reports.WORKING_SECONDS)
        self.reports.set_loading(False)
        self.assertIsNone(self.reports.report())
        self.assertEqual([call.args[2] for call in self.send.call_args_list], [{"children": [], "loading": True}])

    def test_a_load_and_the_children_are_one_request(self):
        self.children = {"a": False}
        self.reports.set_loading(True)
        self.assertEqual(self.reports.report(), child_reports.WORKING_SECONDS)
        expected = {"children": [{"gpu_uuid": "a", "working": False}], "loading": True}
        self.assertEqual([call.args[2] for call in self.send.call_args_list], [expected])

    def test_an_uninformed_agents_mark_is_ignored_until_it_expires(self):
        self.send.side_effect = ClusterError("den is too old", "old_agent")
        self.children = {"a": True, "b": False}
        self.reports.report()
        self.send.side_effect = None  # A later report does not remove the mark.
        self.reports.report()
        self.now += child_reports.MARK_SECONDS - 1
        self.assertEqual(self.reports.list_unconfirmed(), {"a"})
        self.now += 1
        self.assertEqual(self.reports.list_unconfirmed(), set())

    def test_a_late_report_is_unconfirmed(self):
        self.send.side_effect = lambda *_: setattr(self, "now", self.now + child_reports.LATE_SECONDS)
        self.children = {"a": True}
        self.reports.report()
        self.assertEqual(self.reports.list_unconfirmed(), {"a"})


class NewChild(Reporting):
    def test_it_is_reported_before_its_first_job(self):
        self.use_client(mock.Mock())
        running = children.Children(mock.Mock(), {}, mock.Mock(), mock.Mock())
        self.enterContext(mock.patch.multiple(children, Child=mock.Mock(), settings=mock.MagicMock()))
        with mock.patch.object(running.reports, "wake") as wake:
            running.start(actions.StartChild(1, True, "a test", make_gpu(uuid="a")), mock.Mock())
        wake.assert_called_once_with()


class RealAgent(Reporting):
    def test_the_agent_confirms_only_a_child_on_its_own_device(self):
        cluster = test_cluster.Cluster()
        self.addCleanup(cluster.close)
        client = Client(connection.parse(cluster.line, "the test"))
        self.addCleanup(client.close)
        self.use_client(client)
        node = client.get("/v1/nodes")["nodes"][0]
        client.send("PUT", "/v1/client/machine", {"nodes": [node["name"]]})
        self.children = {node["devices"][0]["uuid"]: True}
        self.reports.set_loading(True)
        self.reports.report()
        self.assertEqual(self.reports.list_unconfirmed(), set(), json.dumps(node))
        self.children = {"unknown": True}
        self.reports.report()
        self.assertEqual(self.reports.list_unconfirmed(), {"unknown"})
