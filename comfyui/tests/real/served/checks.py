# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The checks of Run on for a PC without a worker, whose agent computes a split model. They share one ComfyUI."""

import argparse
import dataclasses
import functools
import json
import time
import unittest

from report import row

from . import scenarios
from .household import HOOK_ORDERS, LIMIT, Household
from .scenarios import Workflow

DEFAULT_SEEDS = "1-8"
MIN_SERVED = 0.75  # of the seeds
MIN_EFFECT = 30 * LIMIT  # of a replaced file on the result
RELOADED = "load this workflow's models again"
FLUX = Workflow(loras=(("lora", 1.0),), has_embedding=True, has_upscaler=True)
XL = Workflow("checkpoints/xl", loras=(("lora", 1.0),), has_controlnet=True)
PATCHED_WORKFLOWS = (
    Workflow(patches=("ModelSamplingFlux", "SkipLayerGuidanceDiT"), sampler="dpmpp_2m_sde", cfg=3.0),
    Workflow("checkpoints/xl", loras=(("lokr", 0.6), ("dora", 1.0)), patches=("FreeU_V2", "RescaleCFG"), cfg=3.0),
    Workflow("checkpoints/xl", patches=("ModelSamplingDiscrete", "PerturbedAttentionGuidance"), sampler="ddim"),
)
SAMPLINGS = ("edm", "edm_playground_v2.5")
WORKFLOWS = (FLUX, XL, *PATCHED_WORKFLOWS, scenarios.build_unclip, scenarios.build_image_to_video)


def parse_seeds(text):
    """Returns the seeds of a text such as "1-300" or "4,7-9"."""
    try:
        bounds = [[int(bound) for bound in part.split("-", 1)] for part in text.split(",")]
    except ValueError:
        bounds = []
    seeds = [seed for pair in bounds for seed in range(pair[0], pair[-1] + 1)]
    if not seeds:
        raise argparse.ArgumentTypeError(f"{text!r} has no seeds; write them as in 1-300 or 4,7-9")
    return seeds


def build_denoised(g, sampling):
    """Returns the denoised output of a sampler whose model has another latent format."""
    latent, image = Workflow("checkpoints/xl")(g)
    old = g[latent[0]]["inputs"]
    model = g.add(
        "ModelSamplingContinuousEDM", model=old["model"], sampling=sampling, sigma_max=20.0, sigma_min=0.01
    )
    sigmas = g.add("BasicScheduler", model=model, scheduler="normal", steps=2, denoise=1.0)
    shared = {name: old[name] for name in ("positive", "negative", "latent_image", "cfg")}
    sampler = g.add("KSamplerSelect", sampler_name="euler")
    custom = g.add(
        "SamplerCustom", model=model, add_noise=True, noise_seed=1, sampler=sampler, sigmas=sigmas, **shared
    )
    return [custom[0], 1], image


def build_with_metadata(g, order):
    """The sampler's seed is a checksum of the prompt that a pack sees."""
    workflow = dataclasses.replace(FLUX, noise_seed=lambda g: g.add(f"SeedFromPrompt{order}", tag=g.tag))
    latent, image = workflow(g)
    g.shown = g.add(f"ShowMetadata{order}", after=image, model=g.model)[0]
    return latent, image


class Case(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch, seeds and folder.

    def assert_served(self, result, expected):
        self.assertTrue(result.is_served, result.log)
        self.assertLess(result.measure_distance(expected), LIMIT)

    def assert_users_metadata(self, result, alone):
        self.assert_served(result, alone)
        metadata = read_metadata(result)
        self.assertEqual(metadata["prompts"], dict.fromkeys(read_metadata(alone)["prompts"], result.graph))
        self.assertEqual(metadata["file"], "flux.safetensors")
        self.assertLessEqual(list_calls(result), list_calls(alone))


class ServedPrompts(Case):
    @classmethod
    def setUpClass(cls):
        folder = cls.options.folder / "served"
        folder.mkdir()
        cls.home = Household(cls.options.comfyui, cls.options.distorch, folder)
        cls.addClassCleanup(cls.home.stop)

    def run_scenario(self, scenario):
        """Returns the largest distance of a scenario that the other PC has computed, or None."""
        home = self.home
        workflow = scenario.workflow
        home.set_flag(scenario.flag)
        if scenario.replaced:
            home.run_alone(workflow)
            home.replace(scenario.replaced)
        result = home.run_on_attic(workflow)
        alone = home.run_alone(workflow)
        if not alone.is_finite:
            self.assertFalse(result.is_finite, "only ComfyUI's own result is not finite")
            print(f"seed {scenario.seed}: ComfyUI's own result is not finite")
            return None
        if not result.is_served:
            self.assertTrue(result.reason, f"it stayed in ComfyUI without a reason:\n{result.log}")
            print(f"seed {scenario.seed}: {result.reason}")
        has_used_attic = result.is_served or "restarts with ComfyUI's own models" in result.log
        self.assertLessEqual(result.measure_distance(alone), LIMIT if has_used_attic else 0)
        return result.measure_distance(alone) if result.is_served else None

    def test_seeds(self):
        """Random workflows give the result of ComfyUI alone, or stay there for a stated reason."""
        self.addCleanup(self.home.set_flag, "")
        seeds = self.options.seeds
        start = time.monotonic()
        distances = {}
        failed = []
        for scenario in sorted(map(scenarios.draw, seeds), key=lambda scenario: scenario.flag):
            try:
                if (distance := self.run_scenario(scenario)) is not None:
                    distances[scenario.seed] = distance
            except (AssertionError, TimeoutError) as e:
                failed.append(scenario.seed)
                print(f"seed {scenario.seed} FAILED: {e}\n  {scenario}")
        worst = max(distances, key=distances.get, default=None)
        largest = distances.get(worst, 0.0)
        print(
            f"{len(distances)} of {len(seeds)} seeds were served in {time.monotonic() - start:.0f} s. "
            f"The largest distance is {largest:.1e}, for seed {worst}."
        )
        is_enough = len(distances) >= int(MIN_SERVED * len(seeds))
        title = f"{len(distances)} of {len(seeds)} seeded prompts on another PC"
        row(title, f"{largest:.1e}", f"{LIMIT:g}", is_enough and not failed)
        self.assertEqual(failed, [], "these seeds failed")
        self.assertTrue(is_enough, "too few seeds were served")

    def test_each_kind_of_loader_and_patch(self):
        for workflow in WORKFLOWS:
            with self.subTest(workflow):
                self.assert_served(self.home.run_on_attic(workflow), self.home.run_alone(workflow))

    def test_denoised_output_follows_a_patched_latent_format(self):
        self.addCleanup(self.home.empty_cache)  # ComfyUI's model keeps the patch until its next sampling.
        self.home.run_on_attic(XL)
        for sampling in SAMPLINGS:
            with self.subTest(sampling):
                workflow = functools.partial(build_denoised, sampling=sampling)
                self.assert_served(self.home.run_on_attic(workflow), self.home.run_alone(workflow))

    def test_replaced_file_is_loaded_on_both_pcs(self):
        for workflow in (FLUX, XL):
            old = self.home.run_alone(workflow)
            for file in workflow.list_files():
                with self.subTest(file):
                    self.home.replace(file)
                    served = self.home.run_on_attic(workflow)
                    alone = self.home.run_alone(workflow)
                    effect = alone.measure_distance(old)
                    old = alone
                    self.assert_served(served, alone)
                    self.assertGreater(effect, MIN_EFFECT)
                    self.assertRegex(served.log, f"{RELOADED}, because {file.partition('/')[2]}")

    def test_replaced_file_that_only_the_other_pc_has_used(self):
        self.home.empty_cache()
        self.home.run_on_attic(FLUX)
        self.home.replace("loras/flux_lora")
        served = self.home.run_on_attic(FLUX)
        self.assertNotIn(RELOADED, self.home.run_on_attic(FLUX).log)
        self.home.empty_cache()
        self.assert_served(served, self.home.run_alone(FLUX))

    def test_replaced_file_that_is_incomplete_stays_in_comfyui(self):
        self.home.empty_cache()
        old = self.home.run_alone(FLUX)
        self.home.replace("diffusion_models/flux", is_complete=False)
        self.addCleanup(self.home.empty_cache)
        self.addCleanup(self.home.replace, "diffusion_models/flux")
        result = self.home.run_on_attic(FLUX)
        self.assertRegex(result.reason, "flux.safetensors .* missing or incomplete")
        self.assertEqual(result.measure_distance(old), 0)

    def test_packs_see_the_users_prompt(self):
        for order in HOOK_ORDERS:
            build = functools.partial(build_with_metadata, order=order)
            self.home.empty_cache()
            served = self.home.run_on_attic(build)
            self.home.empty_cache()
            alone = self.home.run_alone(build)
            self.assert_users_metadata(served, alone)
            self.assertEqual(list_calls(served), list_calls(alone))

    def test_pack_that_edits_the_prompt(self):
        expected = self.home.run_alone(Workflow(steps=3))
        for order in HOOK_ORDERS:

            def build(g, order=order):
                g.add("PreviewAny", source=g.add("PrimitiveInt", value=1, edited_by=order))
                return Workflow(steps=2)(g)

            result = self.home.run_on_attic(build)
            self.assertLess(result.measure_distance(expected), LIMIT)
            self.assertEqual("changes the prompt" in result.reason, order == "Before")
            self.assertEqual(result.is_served, order == "After")


def read_metadata(result):
    return json.loads(result.outputs[result.graph.shown]["text"][0])


def list_calls(result):
    """Returns what the hooks got for each node. A loader's copy counts as that loader."""
    calls = set()
    for hook, node, name, inputs in read_metadata(result)["calls"]:
        untagged = {key: value for key, value in inputs.items() if key not in ("tag", "name")}
        if name != "SaveResult":  # The order of output nodes is arbitrary.
            calls.add((hook, node.removesuffix(".local"), name, json.dumps(untagged, sort_keys=True)))
    return calls
