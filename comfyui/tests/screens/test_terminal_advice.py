# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A PC that was set up by clicks is asked for no command that it lacks."""

import json
import pathlib
import sys
import tempfile
import unittest
from unittest import mock

from comfyui.cluster import client, connection
from comfyui.comfy_internals.host import bundle, conversion, installed, terminal_advice
from comfyui.sidebar import sidebar

COPY_ERROR = "attic could not copy it: the disk is full; that is tried again by `distorch models fetch attic`"


class TerminalAdvice(unittest.TestCase):
    def test_the_errors_of_nodes_name_no_command(self):
        message = 'no model "a" here; did you mean "b"? (`distorch models` lists them)'
        body = json.dumps({"error": {"code": "not_found", "message": message}}).encode()
        self.assertEqual(str(client._error(404, body, "distorch.txt")), message)
        self.assertEqual(str(client._error(404, body, connection.MANAGED_SOURCE)), message.partition(" (")[0])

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


class Conversion(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "my pack")
        self.enterContext(mock.patch.object(bundle, "FOLDER", self.folder))
        self.programs = self.enterContext(mock.patch.object(installed, "list_programs", return_value=[]))

    def test_program_of_the_archive_is_named_by_its_quoted_path(self):
        self.programs.return_value = [pathlib.Path("/usr/bin/distorch")]
        self.folder.mkdir()
        path = self.folder / installed.NAME
        path.touch()
        for system, quoted in (("linux", f"'{path}'"), ("win32", f'"{path}"')):
            with mock.patch.object(sys, "platform", system):
                self.assertEqual(conversion.describe_command(), f"with `{quoted} models convert FILE`")

    def test_installed_program_is_named_by_its_path(self):
        self.programs.return_value = [pathlib.PurePosixPath("/opt/go/bin/distorch")]
        expected = "with `/opt/go/bin/distorch models convert FILE --causal`"
        self.assertEqual(conversion.describe_command("FILE --causal"), expected)

    def test_pc_without_a_program_is_sent_to_a_heading_that_exists(self):
        heading = conversion.describe_command().split('"')[1]
        guide = pathlib.Path(__file__).parents[3] / "docs/guides/models.md"
        self.assertIn(f"## {heading}\n", guide.read_text(encoding="utf-8"))
