# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The calls that recent releases of ComfyUI make on a MODEL, and the notices about untested releases."""

from __future__ import annotations

import json
import os
import pathlib
import sys
from types import SimpleNamespace
from unittest import mock

import case
import server
import torch
from comfy import model_base
from comfy.patcher_extension import CallbacksMP

from comfyui.cluster import late
from comfyui.comfy_internals.host import state as host_state
from comfyui.comfy_internals.host import versions


class Patcher(case.Connected):
    def test_clone_passes_fast_disk(self):
        model = self.load()
        model.fast_disk = True
        self.assertTrue(model.clone().fast_disk)

    def test_attention_preferences_count_as_loaded(self):
        key = "diffusion_model.double_blocks.0.comfy_attention.config"
        model = self.load().clone()
        with self.assertLogs("distorch", "INFO"):
            self.assertEqual(model.add_patches({key: ("config", (torch.zeros(4, dtype=torch.uint8),))}), [key])
        self.assertEqual(model.object_patches, {})

    def test_sparse_attention_is_refused(self):
        def install(patcher, timestep, options):
            options["transformer_options"]["optimized_attention_override"] = lambda *args: None

        chunked, each_step = self.load().clone(), self.load().clone()
        chunked.model_options["transformer_options"]["chunked_attention_override"] = lambda *args: None
        each_step.add_callback_with_key(CallbacksMP.ON_PREPARE_STATE, "block_sparse_attention", install)
        for model, text in ((chunked, "Model Sparse Attention"), (each_step, "the attention override")):
            with self.refused(text):
                self.sample(model)
        self.assertEqual(self.server.forwards, [])

    def test_new_inputs_are_refused_by_name(self):
        for name in ("view_grid", "token_masks", "reference_views", "background_latent", "generated_keyframes"):
            with self.subTest(name), self.refused(f"the input {name}"):
                self.sample(self.load(), positive=server.condition(extra={name: [(2, 2)]}))


class Families(case.Connected):
    def load_as(self, base, diffusion_model):
        with mock.patch.multiple(model_base, Flux=base, DiffusionModel=diffusion_model):
            return self.load()

    def test_qwen_image_21(self):
        model = self.load_as(model_base.QwenImage21, model_base.QwenImage21Model)
        expected = case.local(server.condition(), dtype=torch.bfloat16)
        for _ in range(2):  # the first sampling's cleanup must leave no change behind
            self.assertLess((self.sample(model) - expected).abs().max(), 1e-5)
        self.assertIsNone(model.model.get_writable_model({}, (1, 16, 8, 8), model.model_options, "cpu"))
        self.assertEqual(len(model.model.get_dynamic_vram__units()[0]), len(model.remote.own.double_blocks._modules))

    def test_flux3_prepares_its_conditions_on_the_cluster(self):
        reference = torch.randn(1, 16, 4, 6)
        condition = server.condition(reference_latents=[reference])
        self.sample(self.load_as(model_base.Flux3, model_base.Flux3Model), positive=condition, steps=1)
        _, tensors = self.server.forwards[0]
        self.assertTrue(torch.equal(tensors["context"], condition[0][0].to(torch.bfloat16)))
        self.assertTrue(torch.equal(tensors["ref_latents.0"], ((reference - 0.1159) * 0.3611).to(torch.bfloat16)))


class Versions(case.Connected):
    def test_tested_range(self):
        with open(os.path.join(os.path.dirname(os.path.dirname(__file__)), "models.json"), encoding="utf-8") as f:
            recorded = json.load(f)["comfyui"]
        for version in ("0.3.64", "0.4.0", "0.50.9", recorded):
            self.assertIsNone(versions.describe_untested(version))
        for version, update in (("0.51.0", "distorch"), ("1.0", "distorch"), ("dev", "distorch"), ("0.3.9", "ComfyUI")):
            self.assertRegex(versions.describe_untested(version), f"this is {version};.*update {update}$")

    def test_the_tab_names_the_versions_of_the_switch(self):
        tested = "Use my other GPUs has been tested with ComfyUI 0.48 to 0.50."
        self.assertEqual(versions.describe_switch_versions("0.50.9"), tested)
        for version, named in (("0.51.0", "This is ComfyUI 0.51.0"), (None, "is unknown")):
            self.assertRegex(versions.describe_switch_versions(version), f"^{tested} .*{named}, so a short test")

    def test_readme_names_the_same_versions(self):
        readme = (pathlib.Path(__file__).parents[3] / "README.md").read_text(encoding="utf-8").replace("*", "")
        oldest, newest = map(versions.format_release, (versions.OLDEST, versions.NEWEST))
        self.assertIn(versions.describe_switch_versions(newest), readme)
        self.assertIn(f"loader nodes have run in {oldest} and {newest}.", readme)

    def test_an_untested_version_gives_one_notice(self):
        self.enterContext(mock.patch.object(host_state, "version_notice", versions.Notice()))
        with mock.patch.dict(sys.modules, comfyui_version=SimpleNamespace(__version__="0.51.1")):
            for want in (True, False):
                with mock.patch.object(late, "show") as show, self.assertLogs("distorch", "INFO") as logs:
                    self.sample(self.load(), steps=1)
                self.assertEqual("this is 0.51.1" in show.call_args.args[0], want)
                self.assertEqual(any("this is 0.51.1" in line for line in logs.output), want)
