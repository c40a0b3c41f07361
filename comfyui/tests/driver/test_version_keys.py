# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which prompts one proof of a guest's version of ComfyUI covers, and how proofs are stored."""

import asyncio
import os
import pathlib
import tempfile
import unittest
from typing import Any
from unittest import mock

import execution
import nodes

from comfyui.checks import store
from comfyui.prompts.plan import JobPlan, NodeClass
from comfyui.scheduler.retries.proofs import omit_numbers
from comfyui.workers.child import guest_defaults
from comfyui.workers.planning import functions, version_keys
from comfyui.workers.processes import guest_versions
from comfyui.workers.protocol import guest


class Sample(nodes.Node):
    INPUTS = {"seed": "INT", "text": "STRING", "mode": (["a", "b"],), "bits": ([8, 16],), "is_tiled": "BOOLEAN"}
    HIDDEN = {"unique_id": "UNIQUE_ID"}

    def run(self, seed: int = 0, unique_id: str = "", folder: str = "") -> None:
        pass


def make_key(word: Any = "a", is_pure: bool = True, sent: tuple[str, ...] = ("pick",), **changes: Any) -> str:
    inputs = {"seed": 1, "text": "a fox", "mode": "a", "bits": 8, "is_tiled": False, "row": {"on": True, "weight": 1.0}}
    prompt = {"1": {"class_type": "Sample", "inputs": {**inputs, **changes}}}
    prompt["pick"] = {"class_type": "Pick", "inputs": {"text": ["word", 0]}}
    prompt["word"] = {"class_type": "Word", "inputs": {"text": word}}
    prompt["mask"] = {"class_type": "Mask", "inputs": {}}
    classes = {"pick": NodeClass(("STRING",), is_pure=True), "word": NodeClass(("STRING",), is_pure=is_pure)}
    classes["mask"] = NodeClass(("MASK", "MASK"))
    plan = JobPlan(child_prompt=prompt, targets=("1",), classes=classes, guest_inputs=frozenset(sent))
    with mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, Sample=Sample):
        return version_keys.make_key(plan)


class Keys(unittest.TestCase):
    def test_seeds_and_texts_are_free(self) -> None:
        self.assertEqual(make_key(seed=2, text="a hen", row={"on": True, "weight": 1}), make_key())

    def test_other_numbers_change_only_the_second_part(self) -> None:
        keys = [make_key(), make_key(row={"on": True, "weight": 0.5})]
        self.assertEqual((len(set(keys)), len(set(map(omit_numbers, keys)))), (2, 1))

    def test_a_linked_number_counts_unless_it_is_a_seed(self) -> None:
        for name, count in (("seed", 1), ("text", 2)):
            link: dict[str, Any] = {name: ["pick", 0]}
            self.assertEqual(len({make_key(word, **link) for word in (1, 2)}), count)

    def test_menus_booleans_and_further_inputs_count(self) -> None:
        changes: list[dict[str, Any]] = [{}, {"mode": "b"}, {"bits": 16}, {"is_tiled": True}, {"mask": ["mask", 0]}]
        changes.append({"mask": ["mask", 1]})
        changes.append({"row": {"on": False, "weight": 1.0}})
        self.assertEqual(len({make_key(**change) for change in changes}), len(changes))

    def test_the_source_of_a_linked_choice_counts_and_must_be_pure(self) -> None:
        for name in ("mode", "is_tiled", "mode.nested"):
            for sent in ((), ("pick",)):
                link: dict[str, Any] = {name: ["pick", 0], "sent": sent}
                self.assertNotEqual(make_key("a", **link), make_key("b", **link))
                self.assertEqual(make_key(is_pure=False, **link), "")

    def test_a_linked_text_is_free(self) -> None:
        keys = {make_key(word, is_pure=False, text=["pick", 0]) for word in "ab"}
        self.assertEqual(list(map(bool, keys)), [True])


class Defaults(unittest.TestCase):
    def test_a_job_sets_only_declared_inputs(self) -> None:
        original = self.enterContext(mock.patch.object(execution, "get_output_data", mock.AsyncMock()))
        guest_defaults.install(lambda _: {"seed": 1, "unique_id": "2", "folder": "/owner"})
        asyncio.run(execution.get_output_data("", "1", Sample(), {}))
        self.assertEqual(original.call_args.args[3], {"seed": [1]})


class Store(unittest.TestCase):
    def test_a_proof_outlasts_a_restart_for_its_two_versions(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        pathlib.Path(folder, store.FILE).write_bytes(b"[1, {")
        proofs = store.StoredProofs()
        with self.assertLogs("distorch", "WARNING"):
            proofs.add("pair", "key")
        self.assertEqual((proofs.list_keys("pair"), proofs.list_keys("other")), ({"key"}, set()))
        self.assertEqual(store.Store(os.path.join(folder, store.FILE)).list_proofs(), [("pair", "key")])

    def test_long_keys_evict_the_oldest_ones_and_keep_the_file_readable(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        for letter in "abc":
            store.StoredProofs().add("pair", letter * (store.MAX_PROOF_BYTES // 3))
        restarted = store.Store(os.path.join(folder, store.FILE))
        self.assertEqual([key[0] for _, key in restarted.list_proofs()], ["b", "c"])


class Functions(unittest.TestCase):
    SOURCE = b"""from math import sin
GAIN = 2
OTHER = 3
class Model:
    @staticmethod
    def scale(x):
        return [GAIN * sin(each) for each in x]
def shift(x):
    return x + 1
"""

    def list_changed(self, old: bytes, new: bytes) -> list[str]:
        known = {each.digest for each in functions.split(self.SOURCE)}
        changed = (each for each in functions.split(self.SOURCE.replace(old, new)) if each.digest not in known)
        return [each.name for each in changed if "statement" not in each.name]

    def test_a_digest_covers_the_text_and_the_constants_and_imports_that_it_names(self) -> None:
        for old, new in (
            (b"each in x", b"each in x[1:]"),
            (b"staticmethod", b"classmethod"),
            (b"GAIN = 2", b"GAIN = 4"),
            (b"import sin", b"import cos as sin"),
        ):
            self.assertEqual(self.list_changed(old, new), ["Model.scale"], new)

    def test_other_changes_of_its_file_do_not_count(self) -> None:
        self.assertEqual(self.list_changed(b"OTHER = 3", b"OTHER = 4\n\n# A comment."), [])
        self.assertEqual(self.list_changed(b"x + 1", b"x + 2"), ["shift"])

    def test_a_malformed_report_is_refused(self) -> None:
        for payload in (b"", b"1", b"[[1]]", b'[["a", "b", "c", [Infinity]]]', b"[" * 100_000):
            with self.assertRaises(guest.Refused):
                guest_versions.read_differing(payload)
