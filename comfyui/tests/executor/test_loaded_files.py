# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A file that is replaced after ComfyUI has loaded it is loaded again on all PCs."""

import importlib
import os
import pathlib
import struct
import tempfile
import unittest
from unittest import mock

import folder_paths
import torch
from rig import OTHER_PC, SWITCH_ON, workflows
from rig.scene import MAX_ROUNDING, Scene, measure_error
from rig.workflows import LORA, MODEL, make_prompt, make_sampler, node

from comfyui.cluster import same

FOLDERS = ("checkpoints", "embeddings", "loras", "vae")
RELOADED = "all PCs load this workflow's models again"


class Stamps(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        listed = {name: ([str(self.root / name)], set()) for name in FOLDERS}
        self.enterContext(mock.patch.object(folder_paths, "folder_names_and_paths", listed))
        self.loaded = importlib.import_module("comfyui.executor.loaded_files").LoadedFiles()

    def write(self, name, value=0.0):
        workflows.write_file(self.root / name, {"weight": torch.full([64], value)})
        return self.root / name

    def run_node(self, **inputs):
        """Returns a prompt of one node that has run."""
        self.loaded.record(node("Any", **inputs), {name: [value] for name, value in inputs.items()})
        return {"1": node("Any", **inputs)}

    def name_changes(self, prompt):
        replaced, unreadable = self.loaded.find_changes(prompt)
        return [reference.name for reference in replaced], unreadable

    def test_each_way_to_name_a_file(self):
        for file, value in (
            ("checkpoints/anime/a.safetensors", "anime/a.safetensors"),
            ("loras/b.safetensors", {"on": True, "lora": "b.safetensors"}),
            ("loras/c.safetensors", "a cat <lora:c:0.8>"),
            ("embeddings/styles/d.safetensors", "a cat, (embedding:d:1.2)"),
        ):
            with self.subTest(file):
                self.write(file)
                prompt = self.run_node(value=value)
                self.assertEqual(self.loaded.find_changes(prompt).describe(), "")
                self.write(file, 1.0)
                self.assertEqual(len(self.loaded.find_changes(prompt).replaced), 1)
                self.assertEqual(self.loaded.find_changes({}).describe(), "", "another workflow is not affected")

    def test_name_from_another_node_counts_for_every_prompt(self):
        self.write("loras/a.safetensors")
        self.loaded.record(node("Stack", stack=["2", 0]), {"stack": [[("a.safetensors", 1.0)]]})
        path = self.write("loras/a.safetensors", 1.0)
        self.assertEqual(self.name_changes({}), (["a.safetensors"], []))
        path.unlink()
        self.assertEqual(self.loaded.find_changes({}), ([], []))

    def test_a_reference_gets_the_stamps_from_the_time_of_loading(self):
        self.write("vae/a.safetensors")
        self.write("embeddings/b.safetensors")
        prompt = self.run_node(vae_name="a.safetensors")
        self.loaded.record(node("Encode", text=["2", 0]), {"text": ["embedding:b"]})
        before = self.loaded.list_stamps(prompt)
        self.write("vae/a.safetensors").write_bytes(b"shorter")
        self.write("embeddings/b.safetensors").write_bytes(b"shorter")
        self.assertEqual((len(before), self.loaded.list_stamps(prompt)), (2, before))

    def test_hidden_prompt_loads_no_file(self):
        self.write("vae/a.safetensors")
        prompt = {"1": node("VAELoader", vae_name="a.safetensors")}
        self.loaded.record(node("SaveImage"), {"prompt": [prompt]})
        self.write("vae/a.safetensors", 1.0)
        self.assertEqual(self.loaded.find_changes(prompt), ([], []))

    def test_node_that_runs_again_may_keep_the_first_version(self):
        self.write("loras/a.safetensors")
        self.run_node(lora_name="a.safetensors", strength=1.0)
        self.write("loras/a.safetensors", 1.0)
        prompt = self.run_node(lora_name="a.safetensors", strength=0.5)
        self.assertEqual(self.name_changes(prompt)[0], ["a.safetensors"])

    def test_copy_with_the_same_size_and_time(self):
        path = self.write("vae/a.safetensors")
        status = path.stat()
        first_id = same.identity(str(path))
        prompt = self.run_node(vae_name=path.name)
        os.utime(self.write("vae/a.safetensors", 1.0), ns=(status.st_atime_ns, status.st_mtime_ns))
        self.assertEqual(self.name_changes(prompt)[0], [path.name])
        self.assertNotEqual(same.identity(str(path)), first_id)

    def test_embedding_that_appears_or_disappears(self):
        path = self.write("embeddings/old.safetensors")
        prompt = self.run_node(text="embedding:old embedding:new")
        path.rename(path.with_stem("new"))
        self.assertEqual(self.name_changes(prompt), (["new", "old"], []))

    def test_missing_or_incomplete_file_cannot_be_loaded(self):
        path = self.write("vae/a.safetensors")
        prompt = self.run_node(vae_name=path.name)
        for size in (path.stat().st_size - 1, 20, 0):
            os.truncate(path, size)
            self.assertEqual(self.loaded.find_changes(prompt), ([], [path.name]))
        path.unlink()
        self.assertIn("missing or incomplete", self.loaded.find_changes(prompt).describe())

    def test_other_formats_are_complete_only_with_their_end(self):
        torch.save({"weight": torch.ones(64)}, self.root / "a.pth")
        header = b"GGUF" + struct.pack("<IQQQ", 3, 1, 0, 1) + b"w" + struct.pack("<IQIQ", 1, 8, 0, 0)
        (self.root / "a.gguf").write_bytes(header.ljust(64 + 8 * 4, b"\0"))
        for path in (self.root / "a.pth", self.root / "a.gguf"):
            self.assertTrue(same.is_complete(str(path)))
            os.truncate(path, path.stat().st_size - 30)
            self.assertFalse(same.is_complete(str(path)))


class ReplacedFiles(Scene):
    def make_prompts(self, count):
        """Returns equal prompts. The undeclared input keeps each sampler out of ComfyUI's cache."""
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=1.0)
        samplers = (make_sampler(model=["lora", 0]) for _ in range(count))
        inputs = ({**sampler["inputs"], "tag": sampler["inputs"]["seed"], "seed": 5} for sampler in samplers)
        return [make_prompt(lora=lora, sampler=node("KSampler", **values)) for values in inputs]

    def assert_new_version_on_both_pcs(self, old):
        prompts = self.make_prompts(2)
        first, gate = self.rig.hold(prompts[0])
        second = self.comfyui.submit(prompts[1])
        self.rig.wait_for_job(second, workflows.STEPS)  # After a reload, it may begin only when the rig seems idle.
        self.rig.settle()
        self.comfyui.open_gate(gate)
        local, served = map(self.comfyui.wait_for_result, (first, second))
        self.assert_local(local)
        self.assert_served(served)
        self.assertLess(measure_error(served.values, local.values), MAX_ROUNDING)
        self.assertGreater(measure_error(local.values, old.values), 10 * MAX_ROUNDING)
        self.assertEqual(self.read_log().count(f"INFO distorch: {RELOADED}"), 1)

    def test_model_that_was_loaded_before_the_switch_was_on(self):
        self.rig.write_settings({})
        self.comfyui.request("/free", {"free_memory": True})
        old = self.comfyui.run(*self.make_prompts(1))
        path = self.rig.models / "diffusion_models" / MODEL
        workflows.write_model(path, scale=1.5)
        self.addCleanup(workflows.write_model, path)
        self.assertTrue(self.comfyui.run(*self.make_prompts(1)).values.equal(old.values), "the switch is still off")
        self.rig.write_settings(SWITCH_ON)
        self.assert_new_version_on_both_pcs(old)

    def test_lora_that_both_pcs_have_used(self):
        old, _ = self.rig.run_queue(self.make_prompts(2))
        path = self.rig.models / "loras" / LORA
        workflows.write_lora(path, seed=1)
        self.addCleanup(self.rig.run_queue, self.make_prompts(1))
        self.addCleanup(workflows.write_lora, path)
        self.assert_new_version_on_both_pcs(old)

    def test_only_the_files_nodes_run_again_and_other_node_objects_stay(self):
        def run():
            (prompt,) = self.make_prompts(1)
            return self.comfyui.run({**prompt, "counter": node("Counter", tag=prompt["sampler"]["inputs"]["tag"])})

        (before,) = run().select("count")
        os.utime(self.rig.models / "loras" / LORA, (1, 1))
        result = run()
        self.assertIn(RELOADED, self.read_log())
        self.assertEqual([event["count"] for event in result.select("count")], [before["count"] + 1])
        self.assertIn("LoraLoaderModelOnly", result.classes)
        self.assertEqual((result.select("load"), result.select("encoding")), ([], []))

    def test_file_that_is_being_written_keeps_the_prompt_in_comfyui(self):
        old = self.comfyui.run(*self.make_prompts(1))
        path = self.rig.models / "loras" / LORA
        self.addCleanup(self.rig.run_queue, self.make_prompts(1))
        self.addCleanup(workflows.write_lora, path)
        workflows.write_lora(path, seed=1)
        os.truncate(path, 1000)
        result = self.comfyui.run(*self.make_prompts(1), distorch_run_on=OTHER_PC)
        self.assert_local(result)
        self.assertTrue(result.values.equal(old.values))
        self.assertIn("missing or incomplete", self.read_log())
