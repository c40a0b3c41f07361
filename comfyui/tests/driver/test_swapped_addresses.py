# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The cluster lists the old addresses for some seconds after two PCs have swapped them."""

import unittest
from unittest import mock

from comfyui.cluster.endpoint import machine
from comfyui.cluster.endpoint import state as endpoint_state


class Swapped(unittest.TestCase):
    def test_the_other_pc_never_counts_as_this_one(self):
        a, b = "192.0.2.71", "192.0.2.72"
        for own, listed in ((a, (a, b)), (b, (a, b)), (b, (b, a))):
            with mock.patch.object(machine, "own_address", own.__eq__):
                found = [
                    endpoint_state.machine.is_local({"name": name, "address": f"{host}:7800"})
                    for name, host in zip(("here", "there"), listed)
                ]
            self.assertEqual(found, [True, False], (own, listed))
