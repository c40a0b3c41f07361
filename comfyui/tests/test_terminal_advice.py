# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab of a PC that was set up by clicks names no command."""

import json
import unittest
from unittest import mock

from comfyui import connection
from comfyui.setup import terminal_advice
from comfyui.ui import sidebar

COPY_ERROR = "attic could not copy it: the disk is full; that is tried again by `distorch models fetch attic`"


class TerminalAdvice(unittest.TestCase):
    def test_only_the_clauses_with_commands_are_removed(self):
        for text, expected in {
            COPY_ERROR: "attic could not copy it: the disk is full",
            "c is unused (its copy differs; `distorch models verify` says where), so it waits": (
                "c is unused (its copy differs), so it waits"
            ),
            "c is unused (until `distorch uncordon c`)": "c is unused",
            "Switch it on. If it runs, run `distorch doctor` there.": "Switch it on.",
            "Run `distorch doctor`. Then wait.": "Then wait.",
            "run `distorch resume` on attic": terminal_advice.FALLBACK,
            "distorch is starting; wait.": "distorch is starting; wait.",
        }.items():
            self.assertEqual(terminal_advice.remove_commands({"a": [text, 1, None]}), {"a": [expected, 1, None]})

    def test_an_instruction_keeps_its_step_in_comfyui(self):
        text = "Add the node, or pass `--parallel-steps 2`. Use the menu, or `distorch run --compare`."
        self.assertEqual(terminal_advice.remove_alternatives(text), "Add the node. Use the menu.")

    def test_only_a_managed_tab_loses_the_commands(self):
        content = {"state": "error", "problem": {"what": "A copy failed.", "fix": COPY_ERROR, "command": ""}}
        for is_managed in (True, False):
            describing = mock.patch.object(sidebar, "_describe_cluster", return_value=dict(content))
            with describing, mock.patch.object(connection, "is_managed", return_value=is_managed):
                shown = json.dumps(sidebar.describe(mock.Mock()))
            self.assertIn("the disk is full", shown)
            self.assertEqual("models fetch" in shown, not is_managed)
