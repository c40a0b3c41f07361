# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A guest's start is repeated while the agent's models leave its GPU. A failure would suspend its direct jobs."""

import unittest
from unittest import mock

from comfyui.errors import ClusterError
from comfyui.lookahead.driver.processes import guests

BUSY = ClusterError("the agent of attic has a model on cuda:0", "busy")


class Start(unittest.TestCase):
    def open_stream(self, *answers):
        self.waits = []
        with (
            mock.patch.object(guests.endpoint_state, "cluster"),
            mock.patch.object(guests.guest_routes, "open_stream", side_effect=answers),
        ):
            return guests.open_stream("attic", "cuda:0", self.waits.append)

    def test_it_waits_for_a_model_that_is_still_in_use(self):
        self.assertEqual(self.open_stream(BUSY, BUSY, "stream"), "stream")
        self.assertEqual(self.waits, [guests.BUSY_POLL_SECONDS] * 2)

    def test_it_gives_up_if_the_model_stays(self):
        with self.assertRaisesRegex(ClusterError, "has a model"):
            self.open_stream(*[BUSY] * 1000)
        self.assertEqual(sum(self.waits), guests.BUSY_SECONDS)

    def test_another_refusal_is_final(self):
        with self.assertRaisesRegex(ClusterError, "no consent"):
            self.open_stream(ClusterError("no consent", "not_allowed"), "stream")
