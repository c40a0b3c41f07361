# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A paired ComfyUI uses another connection line only after its owner has confirmed it."""

import asyncio
import base64
import types
from unittest import mock

from aiohttp import web

from comfyui.cluster import connection
from comfyui.cluster.endpoint import confirmed_line
from comfyui.comfy_internals.host import user_settings
from comfyui.errors import ClusterError
from comfyui.setup import line_question, supervisor
from comfyui.sidebar import page
from installation.test_setup import OWN, Archive, reply


class HouseholdLine(Archive):
    def store(self, token):
        user_settings.write(connection.SETTING, self.server.line(token=token))

    def find_use_action(self):
        actions = self.supervisor.describe()["screen"]["actions"]
        return next(action["id"] for action in actions if action["id"].startswith(line_question.USE))

    def assert_household(self):
        self.assertEqual(connection.find().source, connection.MANAGED_SOURCE)

    def post_line(self, peer):
        server = types.SimpleNamespace(routes=web.RouteTableDef())
        page.serve(server)
        request = web.Request(self.server.line().encode(), OWN, {}, peer)
        return asyncio.run(server.routes.handlers["POST", "/distorch/connection"](request)).status

    def test_setting_waits_for_the_owner_also_across_a_restart(self):
        self.begin(self.ready())
        self.store("visitor")
        self.restart_comfyui()
        self.poll(self.ready())
        self.assert_household()
        self.assert_screen("ready", f"for the cluster at {self.server.address}")
        self.assertNotIn(connection.PREFIX, str(self.supervisor.describe()))
        self.supervisor.click(self.find_use_action(), "")
        self.assertEqual(connection.find().token, "visitor")
        self.store("another")
        self.assert_household()
        self.supervisor.click(line_question.DISCARD, "")
        self.assertEqual(user_settings.read()[connection.SETTING], "")

    def test_click_confirms_only_the_line_that_was_shown(self):
        self.begin(self.ready())
        self.store("mine")
        action = self.find_use_action()
        self.store("visitor")
        self.assertEqual(self.supervisor.click(action, "")["error"], supervisor.STALE)
        self.assert_household()

    def test_named_file_is_confirmed_with_its_content(self):
        self.begin(self.ready())
        path = self.root / "upload.txt"
        path.write_text(self.server.line(token="mine"))
        user_settings.write(connection.SETTING, str(path))
        with mock.patch.object(connection, "_read_named_file", side_effect=AssertionError):
            self.assert_household()
            self.assertNotIn(str(path), connection.list_secret_files())
            action = self.find_use_action()
        self.supervisor.click(action, "")
        self.assertEqual(connection.find().token, "mine")
        path.write_text(self.server.line(token="visitor"))
        self.assert_household()

    def test_line_from_before_the_upgrade_keeps_working(self):
        self.begin(self.ready())
        confirmed_line.delete()
        self.store("old")
        self.restart_comfyui()
        self.assertEqual(connection.find().token, "old")
        self.store("visitor")  # The manager has not started yet.
        self.assert_household()

    def test_removal_does_not_activate_a_waiting_line(self):
        self.begin(self.ready())
        self.store("visitor")
        self.poll(reply("removed"))
        self.assertFalse(connection.given() or confirmed_line.is_required())

    def test_second_pc_accepts_a_posted_line_only_from_its_owner(self):
        self.begin(reply("ready", role="second"))
        self.store("visitor")
        self.assertEqual((self.post_line("192.0.2.7"), connection.given()), (403, False))
        self.assertEqual((self.post_line("127.0.0.1"), connection.given()), (200, True))

    def test_unpaired_worker_accepts_any_line(self):
        self.assertEqual(self.post_line("192.0.2.7"), 200)
        (self.user / connection.FILE).unlink()
        self.begin(reply("searching"))
        self.poll(reply("new"))  # The user has cancelled the pairing.
        self.store("farm")
        self.restart_comfyui()
        self.poll(reply("new"))
        self.assertEqual((connection.find().token, self.post_line("192.0.2.7")), ("farm", 200))

    def test_deeply_nested_line_is_refused(self):
        line = connection.PREFIX + base64.urlsafe_b64encode(b"[" * 40_000).decode()
        self.assertRaises(ClusterError, connection.parse, line, "")
