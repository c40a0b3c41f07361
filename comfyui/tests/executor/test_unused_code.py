# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which of the functions that only one process has replaced allow a worker's result."""

import collections
import functools
import pathlib
import sys
import tempfile
import types
import unittest
from unittest import mock

import comfy.samplers
import torch

from comfyui.executor import partner_link
from comfyui.node_outputs.outputs import replaced_code
from comfyui.node_outputs.outputs.unused_code import UnusedCode
from comfyui.node_outputs.variables import tracing, usage
from comfyui.workers.child.worker import Worker
from comfyui.workers.protocol import payload

SOURCE = """
import torch
@torch.no_grad()
def first(): pass
@torch.no_grad()
def second(): pass
class Base:
    def forward(self): pass
class Flux(Base): pass
class Wan:
    def forward(self): pass
def draw(): torch.randn(1)
def look(): hasattr(Base, "added")
def build(): return Wan
"""
NAMES = ("first", "second", "Flux.forward", "Wan.forward", "Wan", "Base.added")
LABELS = [*(f"stock.{name}" for name in NAMES), "torch.randn", "not_imported.function"]


class Uses(unittest.TestCase):
    def setUp(self):
        self.stock = types.ModuleType("stock")
        exec(compile(SOURCE, comfy.samplers.__file__, "exec"), vars(self.stock))
        self.enterContext(mock.patch.dict(sys.modules, stock=self.stock))

    def run_job(self, unused, function, watched=LABELS):
        """Returns the watched labels that count as used."""
        unused.begin_job(watched)
        with unused.recording():
            function()
        return [label for label in watched if label not in unused.list_unused()]

    def test_only_the_functions_that_a_node_has_reached_are_used(self):
        for function, used in (
            (self.stock.first, ["stock.first"]),
            (self.stock.Flux().forward, ["stock.Flux.forward"]),
            (self.stock.Wan().forward, ["stock.Wan.forward", "stock.Wan"]),
            (self.stock.build, ["stock.Wan"]),
            (self.stock.draw, ["torch.randn"]),
            (self.stock.look, ["stock.Base.added"]),
        ):
            with self.subTest(used):
                self.assertEqual(self.run_job(UnusedCode(), function), used)

    def test_a_use_in_an_earlier_job_counts_because_its_model_may_be_kept(self):
        unused = UnusedCode()
        self.run_job(unused, self.stock.first, ["stock.second"])
        self.assertEqual(self.run_job(unused, self.stock.draw), ["stock.first", "torch.randn"])

    def test_all_count_after_a_node_that_was_not_observed(self):
        unused = UnusedCode()
        self.run_job(unused, self.stock.first, [])
        self.assertEqual(self.run_job(unused, self.stock.draw), LABELS)
        with mock.patch.object(tracing, "reporting", side_effect=tracing.Unavailable):
            self.assertEqual(self.run_job(UnusedCode(), self.stock.draw), LABELS)

    def test_a_setting_and_a_special_method_are_never_unused(self):
        watched = [replaced_code.SETTING_PREFIX + "default_dtype", "stock.Base.__getattr__"]
        self.assertEqual(self.run_job(UnusedCode(), self.stock.first, watched), watched)


class UsesWithSettrace(Uses):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(sys, "monitoring", None, create=True))


class Differences(unittest.TestCase):
    def describe(self, pack, source):
        """Returns the code of a process in which a pack has replaced a function."""
        file = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "custom_nodes", pack, "hooks.py")
        file.parent.mkdir(parents=True)
        file.write_bytes(source)
        members = {}
        exec(compile(source, file, "exec"), members)
        with mock.patch.object(comfy.samplers, "calc_cond_batch", members["hook"]):
            return replaced_code.ReplacedCode().describe()

    def test_a_difference_names_its_pack(self):
        stock = replaced_code.ReplacedCode().describe()
        own = self.describe("Tiles", b"def hook():\n return 1")
        for first, second, place in (
            (own, stock, "only in ComfyUI"),
            (stock, own, "only in the worker"),
            (own, self.describe("Tiles", b"def hook():\n return 2"), "differently in the worker"),
        ):
            (cause,) = replaced_code.explain_differences(first, second).values()
            self.assertIn(f"comfy.samplers.calc_cond_batch, which the node pack Tiles has replaced {place}", cause)
        self.assertFalse(replaced_code.explain_differences(own, self.describe("tiles", b"def hook():\r\n return 1")))

    def test_a_packs_object_in_the_place_of_a_module_counts(self):
        pack = types.ModuleType("noise")
        pack.__file__ = "/custom_nodes/Noise/noise.py"
        self.enterContext(mock.patch.dict(sys.modules, noise=pack))
        exec("class Hijack:\n def __getattr__(self, name): raise RuntimeError", vars(pack))
        stock = replaced_code.ReplacedCode().describe()
        with mock.patch.object(comfy.samplers, "torch", pack.Hijack(), create=True):
            (cause,) = replaced_code.explain_differences(replaced_code.ReplacedCode().describe(), stock).values()
        self.assertIn("comfy.samplers.torch, which the node pack Noise has replaced only in ComfyUI", cause)

    def test_a_librarys_kernel_counts_in_pytorch_but_not_as_an_import_of_comfyui(self):
        library = {}
        exec(compile("def sageattn(): pass", "/site-packages/sageattention/core.py", "exec"), library)
        stock = replaced_code.ReplacedCode().describe()
        self.enterContext(mock.patch.object(comfy.samplers, "sageattn", library["sageattn"], create=True))
        with mock.patch.object(torch.nn.functional, "scaled_dot_product_attention", library["sageattn"]):
            (cause,) = replaced_code.explain_differences(replaced_code.ReplacedCode().describe(), stock).values()
        self.assertRegex(cause, "scaled_dot_product_attention, .* sageattention has replaced only in ComfyUI")

    def test_a_worker_traces_its_nodes_only_if_a_function_differs(self):
        own = self.describe("Tiles", b"def hook():\n return 1")
        other = self.describe("Tiles", b"def hook():\n return 2")
        job = collections.defaultdict(str, replaced_code=replaced_code.list_digests(own))
        for code, watched in ((own, []), (other, ["comfy.samplers.calc_cond_batch"])):
            worker = mock.Mock()
            worker._code.describe.return_value = code
            unused = worker._recorder.unused = UnusedCode()
            Worker._serve_job(worker, job, {})
            with mock.patch.object(tracing, "reporting") as reporting, unused.recording():
                self.assertEqual((reporting.called, unused.list_unused()), (bool(watched), watched))

    def test_a_partners_rows_are_refused_if_it_has_used_such_a_function(self):
        x = torch.ones(1)
        own = {"comfy.sd.load_lora_for_models": "1 Loras", "comfy.sample.sample": "2 Tiles"}
        tracer = mock.Mock(variables=usage.OwnVariables(), code=mock.Mock(describe=functools.partial(dict, own)))
        link = partner_link.PartnerLink(mock.Mock(), tracer, "sampler", mock.Mock(), mock.Mock())

        def receive(*unused):
            observed = {"variables": usage.make_empty(), "code": {}, "unused_code": list(unused), "files": {}}
            answer = payload.encode({"outputs": [x], "observed": observed}, "rows")
            link._job = mock.Mock(rows=mock.Mock(await_answer=lambda _: answer))
            return link.receive(0, 0)

        self.assertEqual(receive("comfy.sd.load_lora_for_models"), [x])
        with self.assertRaisesRegex(partner_link.Unusable, "the node pack Loras") as raised:
            receive()
        self.assertTrue(raised.exception.is_stale)
