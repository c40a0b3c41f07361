# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A guest whose ComfyUI is another version, through a real coordinator, agent and guest child."""

import os
import pathlib
from typing import Any
from unittest import mock

import torch
from rig import OTHER_PC
from rig.comfyui import Result
from rig.scene import measure_error
from rig.workflows import make_sampler, node, write_file

from . import test_missing_files
from .test_guest_queue import MAX_ROUNDING, UPSCALE, make_guest_prompt

FORMULA = b"image = gain * image"
SAMPLING = b"guider.cfg = cfg"
UNPROVEN = "differs in its ComfyUI"


def make_upscale(seed: int, **nodes: Any) -> dict[str, Any]:
    return {**UPSCALE, "photo": node("Photo", seed=seed), **nodes}


class Scene(test_missing_files.Scene):
    """The guest of setUp has had this PC's sources."""

    def update_other_pc(self, old: bytes, new: bytes) -> None:
        self.rig.alone.request("/history")  # It must start with the original source.
        source: pathlib.Path = self.rig.root / "nodes.py"
        original = source.read_bytes().replace(b"\r\n", b"\n")
        self.assertIn(old, original)
        self.addCleanup(self.restart_with, source, original.replace(b"\n", b"\r\n"))  # As Git writes it on Windows.
        self.restart_with(source, original.replace(old, new))
        self.write_upscaler()
        self.comfyui.request("/distorch/retry", {})
        self.rig.settle()

    def repeat_twice(self, make_prompt: Any) -> None:
        for seed in (1, 2):
            self.comfyui.run(make_prompt(seed))
            self.rig.settle()

    def run_chosen(self, prompt: dict[str, Any]) -> Result:
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.rig.alone.request("/free", {"free_memory": True})
        self.assertTrue(result.values.equal(self.rig.alone.run(prompt).values))
        return result


class OtherVersion(Scene):
    def test_it_serves_after_an_exact_repeat_with_this_pcs_defaults(self) -> None:
        self.update_other_pc(b"gain=1.0", b"gain=2.0")
        self.assertTrue(self.run_chosen(make_upscale(1)).select("upscale"), "the guest has served without a proof")
        self.comfyui.run(make_upscale(2))
        self.rig.settle()
        self.assertIn("has repeated this workflow exactly", self.comfyui.read_log())
        served = self.run_chosen(make_upscale(3))
        self.assertEqual(served.select("upscale"), [], self.comfyui.read_log())
        self.assertTrue(served.history["distorch"]["samplers"]["upscale"]["comfyui_version"])
        self.write_upscaler()
        self.assertTrue(self.run_chosen(make_upscale(4)).select("upscale"), "the proof has covered another file")

    def test_the_results_of_a_job_with_missing_files_serve_no_other_prompt(self) -> None:
        write_file(self.rig.other_models / "embeddings" / "ink.safetensors", {"emb_params": torch.ones(2)})
        self.update_other_pc(b"gain=1.0", b"gain=2.0")
        self.offer("ink")
        for seed in (1, 2):
            self.comfyui.run(make_upscale(seed))
            self.rig.settle()
        upscale = make_upscale(3, upscaler=UPSCALE["model"])
        upscale["upscale"] = node("ImageUpscaleWithModel", upscale_model=["upscaler", 0], image=["photo", 0])
        del upscale["model"]
        both = {**upscale, **test_missing_files.make_shifted("embedding:ink"), "second": upscale["save"]}
        self.assertIn("execution_success", self.comfyui.run(both).messages)
        self.assertEqual(self.run_chosen(upscale).select("upscale"), [], self.comfyui.read_log())

    def test_another_formula_is_named_and_never_used(self) -> None:
        self.update_other_pc(FORMULA, FORMULA + b" + 1e-6")
        for seed in (1, 2):
            self.run_chosen(make_upscale(seed))
            self.rig.settle()
        self.assertIn("(ImageUpscaleWithModel) gives another result in its ComfyUI", self.read_engine())
        self.assertTrue(self.run_chosen(make_upscale(3)).select("upscale"))

    def test_a_line_that_no_repeat_has_executed_is_never_used(self) -> None:
        # Only the photo with the seed 3 begins with such a dark pixel.
        self.update_other_pc(FORMULA, FORMULA + b"\n        if image[0, 0, 0, 0] < 0.1:\n            image = image + 1")
        self.repeat_twice(make_upscale)
        self.assertEqual(self.run_chosen(make_upscale(4)).select("upscale"), [], self.comfyui.read_log())
        self.assertTrue(self.run_chosen(make_upscale(3)).select("upscale"))
        self.assertIn(f"ImageUpscaleWithModel.run in nodes.py {UNPROVEN}", self.read_engine())

    def serve_other_gain(self) -> bool:
        """Returns whether the guest computes a prompt whose number differs from its repeat's."""

        def amplify(seed: int, gain: float = 1.0) -> dict[str, Any]:
            return make_upscale(seed, upscale=node("ImageUpscaleWithModel", **UPSCALE["upscale"]["inputs"], gain=gain))

        self.repeat_twice(amplify)
        self.assertEqual(self.run_chosen(amplify(3)).select("upscale"), [], self.comfyui.read_log())
        return not self.run_chosen(amplify(4, 3.0)).select("upscale")

    def test_a_function_that_differs_is_used_only_for_the_numbers_of_its_repeat(self) -> None:
        self.update_other_pc(FORMULA, b"image = min(gain, 2.0) * image")
        self.assertFalse(self.serve_other_gain())

    def test_equal_functions_are_used_for_all_numbers(self) -> None:
        self.update_other_pc(SAMPLING, SAMPLING + b" * 1.5")
        self.assertTrue(self.serve_other_gain(), self.read_engine())

    def test_an_update_during_a_queue_changes_no_image(self) -> None:
        self.write_upscaler()
        first, gate = self.rig.hold(make_guest_prompt())
        self.rig.queue_ahead([make_guest_prompt()])
        self.update_other_pc(FORMULA, FORMULA + b" * 1.2")
        prompt = make_upscale(1)
        (later,) = self.rig.queue_ahead([prompt])
        self.comfyui.open_gate(gate)
        self.assertIn("execution_success", self.comfyui.wait_for_result(first).messages)
        self.rig.alone.request("/free", {"free_memory": True})  # It may have an earlier test's upscaler.
        self.assertTrue(self.comfyui.wait_for_result(later).values.equal(self.rig.alone.run(prompt).values))

    def test_comfyui_computes_a_queue_until_the_proof(self) -> None:
        self.update_other_pc(FORMULA, FORMULA + b"  # A later commit.")
        self.assertIn("has yet to repeat an image", self.read_engine())
        self.assertFalse(self.serve(make_guest_prompt()))
        self.rig.warm_up(make_guest_prompt())
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())


class OtherVersionOnUnequalGPU(Scene):
    @classmethod
    def setUpClass(cls) -> None:
        with mock.patch.dict(os.environ, RIG_HAS_UNEQUAL_GPU="1"):
            super().setUpClass()

    def test_each_sampler_gets_comfyuis_latent(self) -> None:
        def make_two_samplers(_: int) -> dict[str, Any]:
            second = make_sampler(model=["lora", 0], latent_image=["sampler", 0], denoise=0.5)
            return make_guest_prompt(second=second, save=node("SaveLatent", samples=["second", 0], filename_prefix="a"))

        self.update_other_pc(FORMULA, FORMULA + b"  # A later commit.")
        self.repeat_twice(make_two_samplers)
        self.assertIn("has repeated this workflow within rounding", self.comfyui.read_log())
        samplers = self.comfyui.run(make_two_samplers(3), distorch_run_on=OTHER_PC).history["distorch"]["samplers"]
        self.assertEqual(["comfyui_version" in each for each in samplers.values()], [True, True])

    def test_a_function_that_differs_after_the_first_steps_is_never_used(self) -> None:
        self.update_other_pc(b"make_latent(samples)},)", b"make_latent(2 * samples)},)")
        self.repeat_twice(lambda _: make_guest_prompt())
        self.assertIn("has repeated this workflow within rounding", self.comfyui.read_log())
        prompt = make_guest_prompt()
        served = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)  # A split model takes over, and rounds differently.
        self.assertLess(measure_error(served.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
        self.assertIn(f"KSampler.run in nodes.py {UNPROVEN}", self.read_engine())

    def test_another_formula_of_a_sampler_is_named(self) -> None:
        self.update_other_pc(SAMPLING, SAMPLING + b" * 1.5")
        sampler = {"model": ["lora", 0], "negative": ["other", 0], "cfg": 2.0}
        self.repeat_twice(
            lambda _: make_guest_prompt(other=node("Text", text="a dot"), sampler=make_sampler(**sampler))
        )
        self.assertIn("(KSampler) gives another result in its ComfyUI", self.read_engine())
        self.assertIn("or its GPU rounds too differently", self.read_engine())

    def test_another_formula_of_another_node_is_named(self) -> None:
        self.update_other_pc(FORMULA, FORMULA + b" * 1.2")
        self.repeat_twice(make_upscale)
        self.assertIn("(ImageUpscaleWithModel) gives another result in its ComfyUI", self.read_engine())
