# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Small packs patch a small ComfyUI, and the fingerprints from before each patch stand for a child's."""

import importlib.util
import json
import pathlib
import sys
import tempfile
import unittest
from unittest import mock

import torch

from comfyui.lookahead import fingerprints

MODEL = """
import collections
Handler = collections.namedtuple("Handler", "function uses_model")
def attend(x, scale=1): return x * scale
def attend_fast(x): return x
class Base:
    def forward(self, x): return attend(x)
class Model(Base):
    shift = 3.0
    @staticmethod
    def embed(x): return x
class Save:
    OUTPUT_NODE = True
    def save(self): pass
SCHEDULERS = {"simple": Handler(attend, True)}
MODELS = [Model]
loaded_bytes, lazily_imported = 0, None
"""
HEADER = "import functools, types, torch, fake_model as model\noriginal = model.attend\n"
PATCHES = {
    "model.attend = lambda x: x": "attend",
    "model.attend = functools.wraps(original)(lambda x: original(x) + 1)": "attend",
    "model.attend = torch.no_grad()(lambda x: x)": "attend",
    "model.attend = functools.partial(original, scale=2)": "attend",
    "model.attend = model.attend_fast": "attend",
    "model.attend = torch.tanh": "attend",
    "exec('def attend(x): return -x', vars(model)); setattr(model, 'attend', model.attend)": "attend",
    "class Hook:\n def __call__(self, x): pass\nmodel.attend = Hook()": "attend",
    "model.attend.__code__ = (lambda x, scale=1: x).__code__": "attend",
    "class Other(model.Model): pass\nmodel.Model = Other": "Model",
    "model.Base.forward = lambda self, x: x": "Base.forward",
    "model.Model.forward = lambda self, x: x": "Model.forward",
    "model.Model.embed = staticmethod(lambda x: -x)": "Model.embed",
    "model.Model.shift = 1.0": "Model.shift",
    "for name in ['shift']: setattr(model.Model, name, 1.0)": "Model.shift",
    "for name in model.SCHEDULERS: model.SCHEDULERS[name] = model.Handler(lambda: 0, True)": "SCHEDULERS.simple",
    "class Other: pass\nmodel.MODELS.insert(0, Other)": "MODELS.#0",
}
HARMLESS = (
    "model.sample_new = lambda: 0",
    "model.SCHEDULERS['new'] = model.Handler(lambda: 0, True)",
    "model.Save.save = lambda self: 1",
)
STATEFUL = {
    "factor = 1\ndef patch(x): return x * factor": "factor = 2",
    "state = {'factor': 1}\ndef patch(x): return x * state['factor']": "state['factor'] = 2",
    "state = types.SimpleNamespace(factor=1)\ndef patch(x): return x * state.factor": "state.factor = 2",
    "class State: factor = 1\ndef patch(x): return x * State.factor": "State.factor = 2",
    "factor = 1\ndef scale(x): return x * factor\ndef patch(x): return scale(x)": "factor = 2",
    "def build(factor): return lambda x: x * factor\npatch = build(1)": "patch.__closure__[0].cell_contents = 2",
}


class Fingerprints(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = pathlib.Path(folder.name)
        self.addCleanup(lambda: [sys.modules.pop(name, None) for name in ("fake_model", "fake_pack")])

    def find_pack(self, file):
        if file in (fingerprints.__file__, __file__):
            return "distorch"
        return "other" if file.startswith(str(self.root / "custom_nodes")) else ""

    def import_source(self, name, folder, source):
        file = self.root / folder / f"{name}.py"
        file.parent.mkdir(exist_ok=True)
        module = sys.modules[name] = importlib.util.module_from_spec(importlib.util.spec_from_file_location(name, file))
        exec(compile(source, str(file), "exec"), vars(module))
        return module

    def start(self, pack_source=""):
        """Starts a process with ComfyUI and a pack. Returns its fingerprints as they arrive through a pipe."""
        self.model = self.import_source("fake_model", "comfy", MODEL)
        self.pack, self.source = self.import_source("fake_pack", "custom_nodes", HEADER + pack_source), pack_source
        self.scanner = fingerprints.Scanner(str(self.root), self.find_pack)
        return fingerprints.from_json(json.loads(json.dumps(self.scan())))

    def scan(self):
        return self.scanner.scan({"fake_model", "fake_pack", "torch.nn.functional"})

    def run_in_pack(self, source):
        self.source += "\n" + source
        exec(compile(source, self.pack.__file__, "exec"), vars(self.pack))

    def compare(self, child):
        names = fingerprints.find_assigned_names(self.source)
        return fingerprints.find_difference(self.scan(), child, (), lambda name: "other" if name in names else "")

    def test_patch_is_found_and_its_pack_named(self):
        for source, name in PATCHES.items():
            with self.subTest(source):
                child = self.start()
                self.assertIsNone(self.compare(child))
                self.run_in_pack(source)
                self.assertEqual(self.compare(child), (f"fake_model.{name}", "other"), "at run time")
                patched_child = self.start(source)
                self.assertEqual(self.compare(child), (f"fake_model.{name}", "other"), "at the import")
                self.start(source)
                self.assertIsNone(self.compare(patched_child), "both have the patch")
                self.start()
                self.source = source
                self.assertEqual(self.compare(patched_child), (f"fake_model.{name}", "other"), "only the child has it")

    def test_variable_of_a_patch_that_both_have(self):
        for source, change in STATEFUL.items():
            with self.subTest(source):
                child = self.start(source + "\nmodel.attend = patch")
                self.run_in_pack("unrelated = 1")
                self.assertIsNone(self.compare(child))
                self.run_in_pack(change)
                self.assertEqual(self.compare(child), ("fake_model.attend", "other"))

    def test_additions_and_comfyuis_own_state_are_no_difference(self):
        child = self.start()
        self.run_in_pack("\n".join(HARMLESS))
        self.model.loaded_bytes, self.model.lazily_imported = 5, self.model.attend
        self.model.attend = lambda x: x  # this file counts as a part of distorch
        self.assertIsNone(self.compare(child))

    def test_patch_of_pytorch_and_its_removal(self):
        child = self.start()
        with mock.patch.object(torch.nn.functional, "gelu"):
            self.run_in_pack("torch.nn.functional.gelu = lambda x: x")
            self.assertEqual(self.compare(child), ("torch.nn.functional.gelu", "other"))
        self.assertIsNone(self.compare(child))
        self.addCleanup(torch.set_default_dtype, torch.get_default_dtype())
        self.run_in_pack("torch.set_default_dtype(torch.float64)")
        self.assertEqual(self.compare(child), ("torch.backends.default_dtype", "other"))

    def test_only_changes_are_sent(self):
        self.start()
        before = self.scan()
        self.assertEqual(fingerprints.find_changes(self.scan(), before), {})
        self.model.Model.shift = 1.0
        self.assertEqual(list(fingerprints.find_changes(self.scan(), before)), ["fake_model.Model"])
