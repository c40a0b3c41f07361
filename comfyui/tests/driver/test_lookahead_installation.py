# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""How sampling ahead is connected to ComfyUI, and what the tab says if that is impossible."""

import asyncio
import os
import tempfile
import types
import unittest
from unittest import mock

import comfy.cli_args  # noqa: F401 (the driver reads the flags from sys.modules)
import execution

from comfyui.checks.automatic import Checker
from comfyui.checks.installation import create_hooks
from comfyui.comfy_internals.host import user_settings
from comfyui.executor import hooks, installation
from comfyui.executor.driver.dispatcher import Dispatcher
from comfyui.workers.hardware import gpus


class Obstacles(unittest.TestCase):
    def install(self, level):
        """Returns the tab's note and state for a server that has only a queue."""
        installed = installation.Installation()
        with self.assertLogs("distorch", level) as logs:
            installed.install(types.SimpleNamespace(prompt_queue=object()), create_hooks)
        self.assertEqual(len(logs.output), 1)
        return installed.describe()["note"], installed.describe()["readiness"]["state"]

    def test_unknown_executor_leaves_the_pack_usable(self):
        self.assertEqual(self.install("WARNING"), (installation.UNKNOWN_COMFYUI, "failed"))


class Planning(unittest.TestCase):
    """The real dispatcher, whose threads never start."""

    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder, DISTORCH_LOCAL_NODES="den"))
        self.dispatcher = Dispatcher(execution.PromptQueue(), Checker(), clock=lambda: 0.0)
        self.start = self.enterContext(mock.patch.object(self.dispatcher, "start"))

    def test_it_begins_when_the_server_starts(self):
        server = mock.Mock(app=types.SimpleNamespace(frozen=False, on_startup=[]))
        replaced = ("execution", "user_prompt", "cache_keys", "adapter", "SmokeTest")
        with mock.patch.multiple(hooks, **dict.fromkeys(replaced, mock.Mock())):
            hooks.Hooks(server, self.dispatcher, None, None).install()
        self.start.assert_not_called()
        asyncio.run(server.app.on_startup[0](server.app))
        self.start.assert_called_once_with()

    def test_the_agent_is_told_whether_comfyui_loads_its_own_files(self):
        dispatcher = self.dispatcher
        set_loading = self.enterContext(mock.patch.object(dispatcher.effects.children.reports, "set_loading"))
        self.enterContext(mock.patch.object(dispatcher, "post", return_value=[]))
        dispatcher.poller.plan()
        for start in (-1.0, -600.0):
            dispatcher._scheduler.state.running = mock.Mock(loads_own_files=True, pace=mock.Mock(start=start))
            dispatcher.poller.plan()
        self.assertEqual([call.args[0] for call in set_loading.call_args_list], [False, True, False])

    def test_tab_names_the_gpus_before_the_first_prompt(self):
        answer = {"nodes": [{"name": "attic", "devices": [{"name": "cuda:0", "kind": "cuda"}]}]}
        self.enterContext(mock.patch.object(gpus, "read_nodes", return_value=answer))
        self.enterContext(mock.patch.object(user_settings, "read", return_value={"distorch.useOtherPCs": True}))
        self.assertEqual(self.dispatcher.describe()["other_pcs"], [])
        self.start.assert_called_once_with()
        self.dispatcher.poller.plan()
        self.assertEqual(self.dispatcher.describe()["other_pcs"], ["attic"])
