# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which of ComfyUI's lines a guest with another version reports."""

import sys
import unittest
from unittest import mock

import comfy.model_management
import nodes

from comfyui.comfy_internals.host import file_stamps
from comfyui.node_outputs.variables.watch import VariableWatch
from comfyui.workers.child.executed_lines import ExecutedLines
from comfyui.workers.planning import functions
from comfyui.workers.processes import guest_versions


class Lines(unittest.TestCase):
    def record(self, senders_files, is_shortened=False):
        """Returns the names of the reported functions. The watch of variables uses Python's hooks too."""
        lines = ExecutedLines(senders_files)
        with lines.recording(), VariableWatch([], True, file_stamps.find_changed).watching(None, ()):
            nodes.make_latent(1)
            comfy.model_management.get_torch_device()
            if is_shortened:
                lines.note_compared()
            nodes.ImageUpscaleWithModel.INPUT_TYPES()
        payload = lines.encode() or b"[]"
        self.assertEqual(guest_versions.read_differing(payload), [])
        with mock.patch.object(functions, "list_own", return_value=[]):
            return {each.name: len(each.lines) for each in guest_versions.read_differing(payload)}

    def test_only_files_that_differ_and_have_formulas_count(self):
        own = functions.digest_files()
        self.assertEqual([self.record({}), self.record(own)], [{}, {}])
        self.assertEqual(self.record({**own, "comfy/model_management.py": "other"}), {})
        self.assertIn("ImageUpscaleWithModel.INPUT_TYPES", self.record({**own, "nodes.py": "other"}))

    def test_a_shortened_repeat_omits_the_lines_after_its_last_step(self):
        self.assertEqual(self.record({"nodes.py": "other"}, is_shortened=True).get("make_latent"), 2)
        self.assertNotIn("ImageUpscaleWithModel.INPUT_TYPES", self.record({"nodes.py": "other"}, is_shortened=True))


class LinesWithSettrace(Lines):
    def setUp(self):
        self.enterContext(mock.patch.object(sys, "monitoring", None, create=True))
