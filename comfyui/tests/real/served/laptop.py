# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A ComfyUI without a GPU and with empty model folders runs its own loaders on the files of the PC attic."""

import dataclasses
import os
import shutil
import time
import unittest

import patches
from processes import wait_for
from safetensors.torch import load_file
from server import Rejected

from .checks import FLUX, XL, ServedPrompts
from .household import FILE_AGE_SECONDS, LIMIT, PACKS, WAIT_SECONDS, Household
from .scenarios import Workflow

WORKFLOWS = (dataclasses.replace(FLUX, has_embedding=False), XL)
FILES = sorted({f"{file}.safetensors" for workflow in WORKFLOWS for file in workflow.list_files()})
VAE = "vae/ae.safetensors"
LORA = "loras/flux_lora.safetensors"


class Laptop(Household):
    def _write_models(self):
        folder = self._folder / "files"
        self._write_version(folder, 0)
        for path in folder.glob("*/*"):
            os.utime(path, (time.time() - FILE_AGE_SECONDS,) * 2)

    def _start_agents(self):
        self.cluster.agent("den", "1GB")
        self.copy_files(FILES, self._folder / "attic-models")
        self.cluster.models = str(self._folder / "attic-models")
        self.cluster.env = {**self.cluster.env, **patches.TORCH}
        self.cluster.agent("attic", "2GB")
        self.comfy.post("/settings", {"distorch.useOtherPCs": True, "distorch.route": "automatic"})
        wait_for("attic's files", WAIT_SECONDS, lambda: "twice" in self.read_menu("UpscaleModelLoader"), 0.2)

    def read_menu(self, loader):
        return str(self.comfy.get(f"/object_info/{loader}")[loader]["input"])

    def copy_files(self, files, folder):
        for file in files:
            (folder / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(self._folder / "files" / file, folder / file)

    def keep_local(self, files):
        """Leaves only these files in ComfyUI's folders."""
        for file in FILES:
            (self.comfy.base / "models" / file).unlink(missing_ok=True)
        self.copy_files(files, self.comfy.base / "models")

    def run_here(self, build):
        self.comfy.post("/settings", {"distorch.route": "here"})
        try:
            return self.run_alone(build)
        finally:
            self.comfy.post("/settings", {"distorch.route": "automatic"})


def build_divisible(g):
    """Samples 6 latents with guidance in 2 context windows of 4."""
    latent, image = Workflow("checkpoints/xl", cfg=3.0)(g)
    inputs = g[latent[0]]["inputs"]
    inputs["latent_image"] = g.add("RepeatLatentBatch", samples=inputs["latent_image"], amount=6)
    inputs["model"] = g.add(
        "ContextWindowsManual", model=inputs["model"], context_length=4, context_overlap=2, context_stride=1, dim=0,
        context_schedule="standard_static", closed_loop=False, fuse_method="pyramid", freenoise=False,
        cond_retain_index_list="", latent_retain_index_list="", split_conds_to_windows=False, causal_window_fix=False,
    )  # fmt: skip
    return latent, image


class LaptopPrompts(unittest.TestCase):
    """The first check needs a ComfyUI that has computed nothing, so the names give the order."""

    @classmethod
    def setUpClass(cls):
        options = ServedPrompts.options
        (options.folder / "laptop").mkdir()
        packs = {name: PACKS / name for name in ("counted_work.py", "lenient_lora.py")}
        cls.home = Laptop(options.comfyui, options.distorch, options.folder / "laptop", packs)
        cls.addClassCleanup(cls.home.stop)

    def test_1_the_first_run_needs_no_local_file(self):
        self.assertEqual(self.home.comfy.get("/models/diffusion_models"), [])
        self.assertNotIn("ae.safetensors", self.home.read_menu("UNETLoader"))
        results = [self.home.run_alone(workflow) for workflow in WORKFLOWS]
        self.home.keep_local(FILES)
        for workflow, result in zip(WORKFLOWS, results):
            expected = self.home.run_here(workflow)
            self.assertFalse(expected.is_served)
            self.assertLess(result.measure_distance(expected), LIMIT)

    def test_2_single_files_are_remote(self):
        self.home.keep_local(FILES)
        expected = self.home.run_here(WORKFLOWS[0])
        for file in (VAE, "text_encoders/clip_l.safetensors", LORA):
            self.home.keep_local(set(FILES) - {file})
            self.home.empty_cache()
            for run in (self.home.run_here, self.home.run_on_attic):
                with self.subTest(file=file, run=run.__name__):
                    self.assertLess(run(WORKFLOWS[0]).measure_distance(expected), LIMIT)

    def test_3_a_prompt_that_cannot_move_names_the_reason(self):
        self.home.keep_local([])
        self.home.empty_cache()
        run = self.home.comfy.run(self.home.make_prompt(dataclasses.replace(WORKFLOWS[0], weight_dtype="fp8_e4m3fn")))
        self.assertRegex(run.error["exception_message"], r"safetensors is only on attic, .* stores its weights in fp8")
        with self.assertRaisesRegex(Rejected, "value_not_in_list"):
            self.home.comfy.queue(self.home.make_prompt(Workflow(loras=(("loha", 1.0),))))

    def test_3_files_that_would_be_omitted_are_named(self):
        home = self.home
        home.keep_local([])
        home.empty_cache()

        def with_stack(g):
            latent, image = WORKFLOWS[1](g)
            inputs = g[latent[0]]["inputs"]
            inputs["model"] = g.add("LenientLoraStack", model=inputs["model"], name="flux_lora.safetensors")
            return latent, image

        cases = ((FLUX, "^style is not on this PC, .* models/embeddings"), (with_stack, "^flux_lora.* only on attic"))
        for build, expected in cases:
            run = home.comfy.run(home.make_prompt(build))
            self.assertRegex((run.error or {}).get("exception_message", run.status), expected)

    def test_4_forwards_are_counted(self):
        self.home.keep_local(FILES)
        guided = Workflow("checkpoints/xl", cfg=3.0)
        for build, expected in ((guided, 2), (build_divisible, 16)):
            self.assertIn(f"has made {expected} forwards per step", self.home.run_here(build).log)

    def test_5_a_prompt_waits_for_the_pc_after_a_restart(self):
        home = self.home
        home.keep_local([])
        home.cluster.stop_agent("attic")
        home.restart_comfyui({"DISTORCH_WAIT_MINUTES": "5"})
        prompt = home.make_prompt(WORKFLOWS[0])
        run = home.comfy.queue(prompt)

        def is_waiting():
            self.assertFalse(run.error)
            return any(text.startswith("Waiting for attic") for text in run.texts)

        wait_for("the wait for attic", WAIT_SECONDS, is_waiting, 0.1)
        home.cluster.agent("attic", "2GB")
        self.assertEqual(home.comfy.finish(run).status, "success", run.error)
        self.assertTrue(load_file(home.comfy.base / "output" / str(prompt.tag))["image"].isfinite().all())
