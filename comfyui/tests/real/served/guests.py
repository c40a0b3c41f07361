# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prompts that a guest child computes for a real ComfyUI, on the CPU."""

import dataclasses
import functools

from .checks import FLUX, MIN_EFFECT, RELOADED, SAMPLINGS, WORKFLOWS, XL, Case, build_denoised, build_with_metadata
from .household import HOOK_ORDERS, LIMIT, PACKS, Household


class GuestPrompts(Case):
    @classmethod
    def setUpClass(cls):
        folder = cls.options.folder / "guest"
        folder.mkdir()
        pack = folder / "sampling_wrapper.py"  # In the repository, it would count as distorch's code.
        pack.write_bytes((PACKS / pack.name).read_bytes())
        cls.home = Household(cls.options.comfyui, cls.options.distorch, folder, {pack.name: pack}, has_guest=True)
        cls.addClassCleanup(cls.home.stop)

    def serve(self, workflow):
        """Returns the result of a prompt that the guest has computed before its turn."""
        repeated = self.home.run_on_attic(workflow)
        result = self.home.run_prepared(workflow)
        self.assertEqual((result.used_models, result.engines), ([], {"comfyui"}), result.log)
        self.assertEqual(result.measure_distance(repeated), 0, "Run on must repeat the image")
        self.assert_served(result, self.home.run_alone(workflow))
        return result

    def test_adopted_nodes_use_no_model_in_comfyui(self):
        for workflow in WORKFLOWS:
            with self.subTest(workflow):
                self.serve(workflow)

    def test_denoised_output_follows_a_patched_latent_format(self):
        self.addCleanup(self.home.empty_cache)  # ComfyUI's model keeps the patch until its next sampling.
        self.home.run_on_attic(XL)
        for sampling in SAMPLINGS:
            with self.subTest(sampling):
                workflow = functools.partial(build_denoised, sampling=sampling)
                result = self.home.run_prepared(workflow)  # ComfyUI may refuse this job's result.
                self.assertLess(result.measure_distance(self.home.run_alone(workflow)), LIMIT)

    def test_packs_see_the_users_prompt(self):
        """A child on this PC computes the seed for the guest, so it must see the same prompt."""
        for order in HOOK_ORDERS:
            build = functools.partial(build_with_metadata, order=order)
            self.home.empty_cache()
            self.home.run_on_attic(build)
            prepared = self.home.run_prepared(build)
            self.home.empty_cache()
            self.assert_users_metadata(prepared, self.home.run_alone(build))

    def test_replaced_file_wastes_one_job(self):
        for file in ("loras/flux_lora", "diffusion_models/flux"):
            self.home.run_on_attic(FLUX)
            first = self.home.run_prepared(FLUX, before_turn=lambda file=file: self.home.replace(file))
            second = self.home.run_prepared(FLUX)
            self.home.empty_cache()
            alone = self.home.run_alone(FLUX)
            self.assertIn(RELOADED, first.log)
            self.assertEqual(first.measure_distance(alone), 0)
            self.assert_served(second, alone)

    def test_a_pack_that_only_this_pc_has_keeps_its_effect(self):
        self.addCleanup(self.home.comfy.post, "/distorch/retry", {})
        self.addCleanup(self.home.comfy.post, "/sampling-wrapper", {"factor": None})
        unwrapped = self.serve(XL)
        self.home.comfy.post("/sampling-wrapper", {"factor": 0.5})
        wrapped = self.home.run_on_attic(XL)
        self.assertLess(wrapped.measure_distance(self.home.run_alone(XL)), LIMIT)
        self.assertGreater(wrapped.measure_distance(unwrapped), MIN_EFFECT)

    def test_queue(self):
        self.home.comfy.post("/settings", {"distorch.route": "attic"})
        self.addCleanup(self.home.comfy.post, "/settings", {"distorch.route": "automatic"})
        workflows = [dataclasses.replace(XL, noise_seed=seed) for seed in range(4)]
        for workflow, result in zip(workflows, self.home.run_queue(workflows)):
            self.assertEqual(result.engines, {"comfyui"}, result.log)
            self.assert_served(result, self.home.run_alone(workflow))
