# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which prompts one proof of a guest's version of ComfyUI covers, and how proofs are stored."""

import os
import pathlib
import tempfile
import unittest
from typing import Any
from unittest import mock

import nodes

from comfyui.lookahead.driver import version_proofs
from comfyui.lookahead.driver.planning import version_keys
from comfyui.prompts.plan import Plan


class Sample(nodes.Node):
    INPUTS = {"seed": "INT", "text": "STRING", "mode": (["a", "b"],), "bits": ([8, 16],), "is_tiled": "BOOLEAN"}


def make_key(**changes: Any) -> str:
    inputs = {"seed": 1, "text": "a fox", "mode": "a", "bits": 8, "is_tiled": False, "row": {"on": True, "weight": 1.0}}
    prompt = {"1": {"class_type": "Sample", "inputs": {**inputs, **changes}}}
    with mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, Sample=Sample):
        return version_keys.make_key(Plan(child_prompt=prompt, targets=("1",)))


class Keys(unittest.TestCase):
    def test_numbers_and_texts_are_free(self) -> None:
        self.assertEqual(make_key(seed=2, text="a hen", row={"on": True, "weight": 0.5}), make_key())

    def test_menus_booleans_and_further_inputs_count(self) -> None:
        changes: list[dict[str, Any]] = [{}, {"mode": "b"}, {"bits": 16}, {"is_tiled": True}, {"mask": ["1", 0]}]
        changes.append({"row": {"on": False, "weight": 1.0}})
        self.assertEqual(len({make_key(**change) for change in changes}), len(changes))


class Store(unittest.TestCase):
    def test_a_proof_outlasts_a_restart_for_its_two_versions(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        pathlib.Path(folder, version_proofs.FILE).write_bytes(b"[1, {")
        version_proofs.Store().add("pair", "key")
        restarted = version_proofs.Store()
        self.assertEqual((restarted.list_keys("pair"), restarted.list_keys("other")), ({"key"}, set()))
