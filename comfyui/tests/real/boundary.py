# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's table of replaced and private names, in the running ComfyUI. nodes/table.py compares them."""

import unittest

from report import row
from world import World


class Boundary(unittest.TestCase):
    world: World

    def test_table(self):
        found = self.world.comfy.get("/test/boundary")
        name = f"mismatches of {found['entries']} table entries and {len(found['replaced'])} replaced names"
        row(name, str(len(found["problems"])), "0", not found["problems"])
        self.assertEqual(found["problems"], [])
        self.assertIn("comfy.model_management.unet_dtype", found["replaced"])
