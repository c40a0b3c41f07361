# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that children take from ComfyUI's PC."""

import types
import unittest
from unittest import mock

import torch
from scripted import NO_RAM, SECOND_GPU, Script

from comfyui.workers.hardware import memory
from comfyui.workers.processes import job_errors

MIB = 1 << 20


class RAM(Script):
    GPU = SECOND_GPU

    def test_too_little_ram_for_a_child(self):
        self.facts["ram_shortage"] = NO_RAM
        self.start(self.prompts(2))
        self.assertEqual(len(self.state.pool), 0)
        self.assertIn(NO_RAM, self.read_tab()["note"])


class Driver(unittest.TestCase):

    def test_shortage_of_ram_names_both_amounts(self):
        budget = memory.Budget()
        budget.child_ram_bytes = 512 * MIB
        self.assertEqual(budget.find_ram_shortage(), "")
        with mock.patch.object(memory.psutil, "virtual_memory", return_value=types.SimpleNamespace(available=1 << 30)):
            self.assertIn("needs 1.5 GiB of free RAM, and this PC has 1.0 GiB", budget.find_ram_shortage())

    def test_drivers_own_error_is_also_a_lack_of_memory(self):
        errors = [torch.OutOfMemoryError(), torch.AcceleratorError(), torch.AcceleratorError()]
        errors[1].error_code = 2
        errors[2].error_code = 700
        stages = [job_errors.describe_error(error, "")["stage"] for error in errors]
        self.assertEqual(stages, ["child_memory", "child_memory", "node"])
