# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The checks of jobs on one PC. They share one ComfyUI."""

import argparse
import unittest

from report import distance, row

from .pc import GIB, PC, RAM_MIB, SECOND_GPU

QUEUE_LENGTH = 8


class OnePC(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch and folder.

    @classmethod
    def setUpClass(cls):
        folder = cls.options.folder / "one-pc"
        folder.mkdir()
        cls.pc = PC(cls.options.comfyui, cls.options.distorch, folder)
        cls.addClassCleanup(cls.pc.stop)

    def setUp(self):
        self.pc.change(f"ram_mib={4 * RAM_MIB}", "commit_mib=0")

    def run_on_second_gpu(self, prompt):
        (run,) = self.pc.run(prompt, distorch_run_on=SECOND_GPU)
        self.assertEqual(self.pc.find_engine(run), "comfyui", self.pc.comfy.process.tail())
        return run

    def measure_images(self, count):
        """Returns the GiB that ComfyUI reads from model files for each of some single images."""
        reads = []
        for _ in range(count):
            before = self.pc.read_usage().file_reads
            self.pc.run(self.pc.make_prompt())
            reads.append((self.pc.read_usage().file_reads - before) / GIB)
        return reads

    def test_32_gb_leave_an_image_after_a_queue_its_weights(self):
        pc = self.pc
        self.assertIsNone(pc.read_child_usage(), "this check must run first")
        pc.change(f"ram_mib={RAM_MIB}")
        alone = self.measure_images(2)[-1]
        pc.set_switch(True)
        self.run_on_second_gpu(pc.make_prompt())
        runs = pc.run(*(pc.make_prompt() for _ in range(QUEUE_LENGTH)))
        self.assertIn("comfyui", map(pc.find_engine, runs))
        child_gib = pc.read_child_usage().ram / GIB
        first, second = self.measure_images(2)
        row(
            "file reads of the first image after a queue, with 32 GB",
            f"{first:.1f} GiB",
            f"the child's {child_gib:.1f} GiB",
            first <= 2 * child_gib,
        )
        row("file reads of the next image", f"{second:.1f} GiB", f"switch off: {alone:.1f} GiB", second <= alone)
        self.assertLessEqual(first, 2 * child_gib)
        self.assertLessEqual(second, alone)

    def test_ample_ram_lets_a_child_read_each_weight_once(self):
        pc = self.pc
        pc.set_switch(True)
        self.run_on_second_gpu(pc.make_prompt())
        self.run_on_second_gpu(pc.make_prompt())
        before = pc.read_child_usage().file_reads
        self.run_on_second_gpu(pc.make_prompt())
        self.assertEqual(self.measure_images(2)[-1], 0)
        self.assertEqual(pc.read_child_usage().file_reads, before)

    def test_a_compiled_model_follows_its_options(self):
        """ComfyUI's node removes the guards on those options, so the first prompt's graph would serve the second."""

        def make_prompt(scale, is_compiled=True):
            def patch(g, model):
                scaled = g.add(
                    "ScaleROPE", model=model, scale_x=scale, shift_x=0, scale_y=1, shift_y=0, scale_t=1, shift_t=0
                )
                return g.add("TorchCompileModel", model=scaled, backend="inductor") if is_compiled else scaled

            return pc.make_prompt(patch, seed=1000, file="shallow")

        pc = self.pc
        pc.set_switch(True)
        first, second = (
            self.run_on_second_gpu(prompt).latent(pc.comfy, prompt.saved) for prompt in map(make_prompt, (2, 9))
        )
        expected = self.compute_alone(make_prompt(9, is_compiled=False))
        self.assertLess(10 * distance(second, expected), distance(first, expected))

    def test_sage_attention_compiles_into_the_childs_cache(self):
        self.pc.set_switch(True)
        self.run_on_second_gpu(self.pc.make_prompt())
        self.assertTrue(list(self.pc.base.glob("user/distorch-kernels/*/triton/*/*.cubin")))

    def test_noise_comes_from_comfyuis_gpu(self):
        pc = self.pc
        pc.set_switch(True)
        prompt = pc.make_prompt(sampler="euler_ancestral")
        served = self.run_on_second_gpu(prompt).latent(pc.comfy, prompt.saved)
        self.assertTrue(served.equal(self.compute_alone(prompt)))

    def compute_alone(self, prompt):
        self.pc.set_switch(False)  # Automatic would return an equal prompt to the GPU that has sampled it.
        self.pc.comfy.post("/free", {"free_memory": True})
        (run,) = self.pc.run(prompt)
        self.assertEqual(self.pc.find_engine(run), "")
        self.assertTrue(run.all("progress"))
        return run.latent(self.pc.comfy, prompt.saved)

    def test_windows_commit_limit_keeps_a_job_from_the_child(self):
        pc = self.pc
        pc.set_switch(True)
        self.run_on_second_gpu(pc.make_prompt())
        pc.change("commit_mib=20000")
        self.addCleanup(pc.comfy.post, "/distorch/retry", {})
        (run,) = pc.run(pc.make_prompt(file="shallow"), distorch_run_on=SECOND_GPU)  # Only new files need more memory.
        self.assertNotEqual(pc.find_engine(run), "comfyui")
        self.assertRegex(pc.comfy.process.tail(), "Windows' page file is .* too small")
