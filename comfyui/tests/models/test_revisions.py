# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a loader asks the cluster before each prompt."""

import unittest
from unittest import mock

from comfyui.cluster.endpoint import revisions
from comfyui.errors import ClusterError


class Revisions(unittest.TestCase):
    def setUp(self):
        self.revisions = revisions.Revisions()
        self.answers = {"a": {"id": "id1", "revision": "r1"}}
        self.cluster, self.find_id = mock.Mock(), mock.Mock(return_value="id1")
        self.cluster.check.side_effect = self.check

    def check(self, name, folder=""):
        if name not in self.answers:
            raise ClusterError(f"{name} is ambiguous", "bad_request")
        return self.answers[name]

    def resolve(self):
        return self.revisions.resolve(self.cluster, "vae", "a", self.find_id)

    def test_an_unchanged_file_takes_one_request_and_no_header(self):
        self.assertEqual([self.resolve(), self.resolve()], ["id1:r1"] * 2)
        self.assertEqual((self.cluster.check.call_count, self.find_id.call_count), (2, 1))

    def test_a_replaced_file_has_another_revision(self):
        self.resolve()
        self.answers["a"] = {"id": "id1", "revision": "r2"}
        self.assertEqual(self.resolve(), "id1:r2")
        self.answers["a"], self.find_id.return_value = {"id": "id2", "revision": "r3"}, "id2"
        self.assertEqual(self.resolve(), "id2:r3")

    def test_a_name_in_two_folders_is_checked_by_its_id(self):
        for others in ({}, {"a": {"id": "id9", "revision": "r9"}}):
            for revision in ("r1", "r2"):
                self.answers = {**others, "id1": {"id": "id1", "revision": revision}}
                self.assertEqual(self.resolve(), f"id1:{revision}")
