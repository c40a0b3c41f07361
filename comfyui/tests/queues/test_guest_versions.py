# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A guest whose ComfyUI is another version, through a real coordinator, agent and guest child."""

import pathlib
from typing import Any

import torch
from rig import OTHER_PC
from rig.comfyui import Result
from rig.workflows import node, write_file

from . import test_missing_files
from .test_guest_queue import UPSCALE, make_guest_prompt

FORMULA = b"image = gain * image"


def make_upscale(seed: int, **nodes: Any) -> dict[str, Any]:
    return {**UPSCALE, "photo": node("Photo", seed=seed), **nodes}


class OtherVersion(test_missing_files.Scene):
    """The guest of setUp has had this PC's sources."""

    def update_other_pc(self, old: bytes, new: bytes) -> None:
        self.rig.alone.request("/history")  # It must start with the original source.
        source: pathlib.Path = self.rig.root / "nodes.py"
        original = source.read_bytes()
        self.assertIn(old, original)
        self.addCleanup(self.restart_with, source, original.replace(b"\n", b"\r\n"))  # As Git writes it on Windows.
        self.restart_with(source, original.replace(old, new))
        self.write_upscaler()
        self.comfyui.request("/distorch/retry", {})
        self.rig.settle()

    def run_chosen(self, prompt: dict[str, Any]) -> Result:
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.rig.alone.request("/free", {"free_memory": True})
        self.assertTrue(result.values.equal(self.rig.alone.run(prompt).values))
        return result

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

    def test_the_agent_serves_until_the_proof(self) -> None:
        self.update_other_pc(FORMULA, FORMULA + b"  # A later commit.")
        self.assertIn("has yet to repeat an image", self.read_engine())
        self.assertFalse(self.serve(make_guest_prompt()))
        self.rig.warm_up(make_guest_prompt())
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())
