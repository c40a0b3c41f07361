# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A PC without a worker takes no job. Its agent computes only split models, which ComfyUI's own process calls."""

import contextlib
import json
import unittest

import script
from rig import OTHER_PC, WITHOUT_WORKERS, Rig
from rig.scene import MAX_ROUNDING, Scene, measure_error
from rig.workflows import LORA, MODEL, STEPS, add_second_sampler, find_seed, make_prompt, make_sampler, node
from simulation.replay import replay


class PCWithoutConsent(unittest.TestCase):
    def test_it_gets_no_job_and_the_tab_names_the_fix(self):
        with contextlib.closing(Rig(allows_guests=False)) as rig:
            prompts = [make_prompt() for _ in range(3)]
            rig.comfyui.run(make_prompt())
            first, gate = rig.hold(prompts[0])
            ids = [first, *rig.queue_ahead(prompts[1:])]
            self.assertEqual(rig.read_state()["jobs"], 0)
            rig.comfyui.open_gate(gate)
            for prompt, result in zip(prompts, map(rig.comfyui.wait_for_result, ids)):
                self.assertEqual((result.local_steps, result.cluster_steps), (STEPS, 0))
                self.assertTrue(result.values.equal(rig.alone.run(prompt).values))
            state = rig.settle()
            self.assertEqual((state["children"], state["status"]["warm_pcs"]), (0, []))
            self.assertNotIn("forward", {event["kind"] for event in rig.comfyui.read_events()})
            self.assertIn("Allow ComfyUI jobs", str(rig.comfyui.request("/distorch/sidebar")["view"]))
            self.assert_replayable(rig.comfyui.request("/distorch/report")["event_log"])

    def assert_replayable(self, segments):
        """It needs a rig of its own, because other tests patch the core of a shared one."""
        self.assertNotIn("circle", json.dumps(segments))
        steps = [step for segment in segments for step in replay(segment)]
        self.assertIn("PromptEnded", {type(step.event).__name__ for step in steps})
        self.assertEqual([(type(step.event), step.error) for step in steps if step.has_diverged], [])


class SplitModels(Scene):
    SETTINGS = WITHOUT_WORKERS

    def run_on_agent(self, prompt):
        return self.comfyui.run(prompt, distorch_run_on=OTHER_PC)

    def test_a_queue_stays_in_comfyui(self):
        for result in self.rig.run_queue([make_prompt(), make_prompt()]):
            self.assert_local(result)
        self.assertEqual(self.rig.settle()["jobs"], 0)

    def test_this_pcs_offer_of_guests_follows_the_allowed_packs(self):
        def read_trusted(**settings):
            self.rig.write_settings({**self.SETTINGS, **settings})
            self.rig.plan()
            offer = self.rig.settings_file.parents[1] / "distorch-guest.json"
            return json.loads(offer.read_text(encoding="utf-8"))["setup"]["trusted"]

        self.assertIn("collector", read_trusted(**{"distorch.allowedPacks": "collector"}))
        self.assertNotIn("collector", read_trusted())

    def test_run_on_repeats_a_cached_image_on_that_pc(self):
        prompt = make_prompt()
        self.assert_local(self.comfyui.run(prompt))
        result = self.run_on_agent(prompt)
        self.assert_counts(result, 0, STEPS)
        self.assertIn(f"Made on {OTHER_PC} in", result.text)
        self.assert_like_alone([prompt], [result])

    def test_run_on_gives_the_agent_no_loader_that_it_cannot_replace(self):
        prompt = make_prompt(loader=node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e4m3fn"))
        prompt["lora"] = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=0.7)
        prompt["sampler"]["inputs"]["model"] = ["lora", 0]
        self.assert_local(self.run_on_agent(prompt))
        self.assertRegex(self.read_log(), "ComfyUI computes this prompt itself, because .* stores its weights in fp8")

    def test_neither_form_of_a_model_is_loaded_again(self):
        for _ in range(2):
            results = [self.comfyui.run(make_prompt()), self.run_on_agent(make_prompt())]
        self.assert_counts(results[1], 0, STEPS)
        self.assertEqual([result.classes for result in results], 2 * [["KSampler", "SaveLatent"]])

    def test_a_cached_sampler_does_not_pass_the_split_model_on(self):
        prompt = make_prompt(sampler=make_sampler("SamplerWithModel"))
        self.reload_models_afterwards()
        self.assert_counts(self.run_on_agent(prompt), 0, STEPS)
        connected = add_second_sampler(prompt, "sampler", model=["sampler", 1])
        self.rig.write_settings({**self.SETTINGS, "distorch.route": "here"})
        result = self.comfyui.run(connected)
        self.assert_local(result, 2 * STEPS)
        self.assert_like_alone([connected], [result])

    def test_the_agent_leaves_before_comfyui_loads_its_model(self):
        self.rig.write_settings({**self.SETTINGS, "distorch.route": "together"})
        shared = self.comfyui.run(make_prompt(sampler=make_sampler(cfg=2.0)))
        self.assert_counts(shared, 0, STEPS)
        self.rig.write_settings({})
        first, second = (self.comfyui.run(make_prompt()) for _ in range(2))
        kinds = [event["kind"] for event in first.events if event["kind"] in ("free", "load")]
        self.assertEqual((kinds[0], kinds[-1]), ("free", "load"))
        self.assertEqual((shared.select("free"), second.select("free")), ([], []))

    def test_a_prompt_restarts_in_comfyui_after_its_pc_is_lost(self):
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=0.8)
        prompt = make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0]))
        self.comfyui.run(make_prompt())
        gate = self.comfyui.close_gate("parent", find_seed(prompt), 2)
        prompt_id = self.comfyui.submit(prompt, distorch_run_on=OTHER_PC)
        self.comfyui.wait_at_gate(gate)
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.addCleanup(self.rig.restart_other_pc)
        self.rig.lose_other_pc()
        self.comfyui.open_gate(gate)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assert_counts(result, STEPS, 2)
        self.assert_like_alone([prompt], [result])
        self.assertIn(f"computed with ComfyUI's own model: {OTHER_PC} ", result.text)
        self.assertEqual(result.classes.count("SaveLatent"), 1)
        self.assertEqual(result.select("load"), [], "ComfyUI's own model was cached")

    def test_a_failure_of_the_split_model_does_not_run_an_untried_sampler_twice(self):
        prompt = make_prompt(sampler=make_sampler("CountingSampler"))
        self.reload_models_afterwards()
        self.comfyui.close_gate("parent", find_seed(prompt), 2, script.OUT_OF_MEMORY)
        result = self.run_on_agent(prompt)
        self.assertEqual((len(result.select("count")), result.local_steps, result.cluster_steps), (1, 0, 2))
        self.assertEqual(result.messages["execution_error"]["node_id"], "sampler")

    def test_a_model_that_was_built_after_a_restart_is_not_taken_for_the_split_one(self):
        patch = node("FlakyPatch", model=["model", 0], seed=find_seed(make_prompt()))
        prompts = [make_prompt(patch=patch, sampler=make_sampler(model=["patch", 0])) for _ in range(2)]
        self.reload_models_afterwards()
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        returned = self.run_on_agent(prompts[0])
        self.assert_local(returned)
        self.assertIn("the test has made this patch fail", returned.text)
        self.assert_counts(self.run_on_agent(prompts[1]), 0, STEPS)


class OwnLoader(Scene):
    def test_its_queue_runs_in_turn_without_a_job(self):
        loader = node("DistorchLoadDiffusionModel", model=MODEL, dtype="f32", virtual_vram_gb=0.0, allocation="")
        prompts = [make_prompt() for _ in range(2)]
        _, gate = self.rig.hold(make_prompt())
        ids = self.rig.queue_ahead([{**prompt, "model": loader} for prompt in prompts])
        self.assertEqual(self.rig.read_state()["jobs"], 0)
        self.comfyui.open_gate(gate)
        for prompt, result in zip(prompts, map(self.comfyui.wait_for_result, ids)):
            self.assert_counts(result, 0, STEPS)
            self.assertEqual(len(result.select("forward")), STEPS)
            self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
