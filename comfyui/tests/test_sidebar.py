# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The content of the sidebar tab. tests/real/sidebar_tab.py checks it in ComfyUI's page."""

import json
import os
from unittest import mock

import case
import server

from comfyui import sidebar
from comfyui.client import Client

MACHINES = [{"name": name, "state": "ready", "address": "127.0.0.1:1", "memories": [{}]} for name in ("a", "b")]


class Sidebar(case.Connected):
    def describe(self):
        """Returns the content for a cluster of two machines, of which b is this one."""
        get = Client.get

        def with_summary(client, path, *args, **kwargs):
            return {"machines": MACHINES, "models": []} if path == "/v1/summary" else get(client, path, *args, **kwargs)

        with mock.patch.object(Client, "get", with_summary), mock.patch.dict(os.environ, {sidebar.sharing.VARIABLE: "b"}):
            return sidebar.describe(self.cluster)

    def test_problems(self):
        self.assertEqual(sidebar.describe(self.cluster)["state"], "old_coordinator")
        self.connect(self.server.line(token="revoked"))
        content = sidebar.describe(self.cluster)
        self.assertEqual(content["state"], "error")
        self.assertIn("the token is unknown", content["problem"]["fix"])
        self.connect("")
        self.assertEqual(sidebar.describe(self.cluster)["state"], "no_connection")

    def test_the_gain_compares_with_this_machine_at_the_size_of_the_image(self):
        self.assertNotIn("image", self.describe())
        self.sample(self.load(), steps=3)
        with mock.patch.object(Client, "send", autospec=True, side_effect=Client.send) as send:
            content = self.describe()
            self.describe()
        (plan,) = [call.args[3] for call in send.call_args_list if call.args[2].startswith("/v1/plan")]
        self.assertEqual((plan["excludes"], plan["workload"]["width"]), (["a"], 64))
        measured, alone = content["image"]["rows"]
        self.assertGreater(measured["seconds"], 0)
        self.assertEqual((alone["label"], alone["seconds"]), ("Forecast for this machine alone", 0.75))
        self.assertNotIn(server.TOKEN, json.dumps(content))

    def test_a_model_that_does_not_fit_on_this_machine(self):
        self.sample(self.load())
        self.server.plan = {"feasible": False}
        self.assertEqual(self.describe()["image"]["headline"], "The model does not fit on this machine alone")
