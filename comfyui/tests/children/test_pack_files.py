# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The comparison of the files that a pack finds by itself on two PCs."""

import pathlib
import tempfile
import unittest
from unittest import mock

import torch

from comfyui.executor import partner_link
from comfyui.node_outputs.outputs import pack_files
from comfyui.node_outputs.outputs.pack_files import Mismatch
from comfyui.node_outputs.variables import labels, usage
from comfyui.workers.protocol import payload


class TwoPCs(unittest.TestCase):
    def setUp(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.there, self.here = folder / "a" / "ComfyUI-Poses", folder / "b" / "poses"
        self.used = pack_files.UsedFiles([str(self.there)], allows_models=True)

    def write(self, name, there, here):
        for pack, content in ((self.there, there), (self.here, here)):
            (pack / name).parent.mkdir(parents=True, exist_ok=True)
            if content is not None:
                (pack / name).write_bytes(content)

    def compare(self, *names):
        for name in names:
            self.assertEqual(self.used.note(str(self.there / name)), f"ComfyUI-Poses/{name}")
        return pack_files.find_mismatch(self.used.read_fingerprints(), [str(self.here)])

    def test_a_model_must_have_the_same_content(self):
        self.write("ckpts/a.pth", b"1", b"1")
        self.assertIsNone(self.compare("ckpts/a.pth", "ckpts/optional.json"))
        self.write("ckpts/a.pth", None, b"22")
        self.assertEqual(self.compare(), Mismatch("poses/ckpts/a.pth", False, False))

    def test_no_model_is_readable_if_python_hides_the_arguments_of_native_calls(self):
        self.write("ckpts/a.pth", b"1", b"1")
        self.assertIn(str(self.there / "ckpts/a.pth"), self.used.list_readable())
        with mock.patch.object(pack_files, "sys", object()):
            self.assertEqual(self.used.list_readable(), [])

    def test_a_model_that_only_one_pc_has_is_named(self):
        self.write("a.pth", b"1", None)
        self.assertEqual(self.compare("a.pth"), Mismatch("poses/a.pth", False, True))
        self.setUp()
        self.write("a.pth", None, b"1")
        self.assertEqual(self.compare("a.pth"), Mismatch("poses/a.pth", True, False))

    def test_a_model_that_was_replaced_after_its_use_matches_nothing(self):
        self.write("a.pth", b"1", b"22")
        self.compare("a.pth")
        self.write("a.pth", b"22", None)
        self.assertIsNotNone(self.compare("a.pth"))

    def test_a_model_that_appears_counts_as_missing_until_it_is_used(self):
        self.write("a.pth", None, None)
        self.compare("a.pth")
        self.write("a.pth", b"1", None)
        self.assertIsNone(self.compare())
        self.assertIsNotNone(self.compare("a.pth"))

    def test_an_onnx_model_counts_with_its_external_weights(self):
        self.write("a.onnx", b"location a.data", b"location a.data")
        self.write("other.data", b"1", b"2")
        self.assertIsNone(self.compare("a.onnx"))
        self.write("a.data", b"1", b"2")
        self.assertIsNotNone(self.compare())

    def test_a_model_directory_counts_with_its_names_and_its_code(self):
        for name in ("llm/config.json", "llm/merges.txt", "llm/model.safetensors", "llm/modeling.py"):
            self.write(name, b"1", b"1")
        self.assertIsNone(self.compare("llm", "llm/merges.txt", "llm/config.json"))
        self.write("llm/modeling.py", None, b"22")
        self.assertEqual(self.compare().name, "poses/llm/config.json")
        self.write("llm/adapter.json", None, b"1")
        self.assertEqual(self.compare().name, "poses/llm")

    def test_a_partners_rows_need_equal_files(self):
        self.enterContext(mock.patch.object(labels, "list_installed_packs", return_value=[str(self.here)]))
        tracer = mock.Mock(variables=usage.OwnVariables(), code=mock.Mock(describe=dict))
        link = partner_link.PartnerLink(mock.Mock(), tracer, "sampler", mock.Mock(), mock.Mock())
        self.write("a.pth", b"1", b"1")
        self.compare("a.pth")
        x = torch.ones(1)
        files = self.used.read_fingerprints()
        observed = {"variables": usage.make_empty(), "code": {}, "unused_code": [], "files": files}
        answer = payload.encode({"outputs": [x], "observed": observed}, "rows")
        link._job = mock.Mock(rows=mock.Mock(await_answer=lambda _: answer))
        self.assertEqual(link.receive(0, 0), [x])
        self.write("a.pth", None, b"22")
        with self.assertRaisesRegex(partner_link.Unusable, "poses/a.pth, which differs") as raised:
            link.receive(0, 0)
        self.assertTrue(raised.exception.is_stale)

    def test_settings_are_neither_readable_nor_hashed(self):
        for name in ("config.json", "a.pth", "ckpts/key.txt"):
            self.write(name, b"1", b"1")
        self.assertEqual(list(pack_files.list_models(str(self.there))), [str(self.there / "a.pth")])
        self.assertFalse(any(self.used.note(str(self.there / name)) for name in ("config.json", "ckpts/key.txt")))
        right = {"poses/config.json": tuple(pack_files.digest_file(str(self.here / "config.json")))}
        self.assertIsNotNone(pack_files.find_mismatch(right, [str(self.here)]))

    def test_a_guest_without_the_consent_to_all_nodes_reads_no_model(self):
        self.write("a.pth", b"1", b"1")
        self.assertEqual(pack_files.UsedFiles([str(self.there)], False).note(str(self.there / "a.pth")), "")
