# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Routes from end to end, through the hooks, a guest and two agents. Each image is compared with ComfyUI's."""

import re
import urllib.error

import script
from rig import OTHER_PC, WITHOUT_WORKERS
from rig.scene import MAX_ROUNDING, Scene, measure_error
from rig.workflows import LORA, STEPS, find_seed, make_prompt, make_sampler, node

from comfyui.scheduler.placement.origins import STAMP_KEY


class Routes(Scene):
    REMOTE_STEPS = 0  # ComfyUI makes so many steps of a prompt that the other PC computes.

    def choose(self, route):
        self.rig.write_settings({**self.SETTINGS, "distorch.route": route})

    def list_gpus(self, result):
        return [gpu for sampler in result.history["distorch"]["samplers"].values() for gpu in sampler["gpus"]]

    def test_each_choice_of_the_menu_gives_comfyuis_image(self):
        for route, gpus in ((OTHER_PC, [OTHER_PC]), ("together", ["this GPU", OTHER_PC]), ("here", ["this GPU"])):
            self.choose(route)
            prompt = make_prompt()
            result = self.comfyui.run(prompt)
            self.assert_counts(
                result, *{"here": (STEPS, 0), "together": (0, STEPS), OTHER_PC: (0, self.REMOTE_STEPS)}[route]
            )
            (names,) = re.findall(r"(?m)^Made on (.+) in [\d.]+ m?s$", result.text)
            if route == "together":  # The coordinator may leave a GPU out.
                gpus = [gpu for gpu in gpus if gpu in names]
            self.assertEqual(names.split(" and "), gpus)
            self.assertEqual(self.rig.read_status()["records"][-1]["gpus"], gpus)
            self.assertEqual(self.list_gpus(result), gpus)
            self.assert_like_alone([prompt], [result])

    def test_a_chosen_gpu_samples_again_although_the_cache_has_another_gpus_image(self):
        prompt = make_prompt()
        choices = ("here", "this GPU", (STEPS, 0)), (OTHER_PC, OTHER_PC, (0, self.REMOTE_STEPS))
        for route, gpu, counts in 2 * choices:
            self.choose(route)
            result = self.comfyui.run(prompt)
            self.assert_counts(result, *counts)
            self.assertEqual(self.list_gpus(result), [gpu])
        self.assert_counts(self.comfyui.run(prompt), 0, 0)

    def test_a_picked_image_returns_to_its_pc(self):
        self.choose(OTHER_PC)
        picked = make_prompt()
        first = self.comfyui.run(picked, extra_pnginfo={"workflow": {"extra": {}}})
        saved = first.files[0]["extra_pnginfo"]
        self.assertEqual(len(saved["workflow"]["extra"][STAMP_KEY]), 1)
        self.assertNotIn(OTHER_PC, str(saved))
        self.choose("automatic")
        self.assert_local(self.comfyui.run(make_prompt()))
        again = self.comfyui.run(picked)
        self.assert_counts(again, 0, self.REMOTE_STEPS)
        self.assertEqual(self.list_gpus(again), [OTHER_PC])
        self.assertTrue(again.values.equal(first.values))
        self.assertIsNone(again.files[0]["extra_pnginfo"])
        self.rig.write_settings({})
        unrouted = self.comfyui.run(make_prompt(), extra_pnginfo=saved)
        self.assertEqual(unrouted.files[0]["extra_pnginfo"], {"workflow": {"extra": {}}})

    def test_an_agents_image_returns_bit_identically_whether_or_not_its_pc_has_a_worker(self):
        self.rig.write_settings({**WITHOUT_WORKERS, "distorch.route": OTHER_PC})
        picked = make_prompt()
        first = self.comfyui.run(picked, extra_pnginfo={"workflow": {"extra": {}}})
        self.choose("automatic")
        self.assert_local(self.comfyui.run(make_prompt()))
        again = self.comfyui.run(picked, extra_pnginfo=first.files[0]["extra_pnginfo"])
        self.assert_counts(again, 0, STEPS)
        samplers = list(again.history["distorch"]["samplers"].values())
        self.assertEqual(samplers, [{"route": "elsewhere", "gpus": [OTHER_PC], "engine": "agent"}])
        self.assertTrue(again.values.equal(first.values))

    def test_a_prompt_that_runs_out_of_memory_restarts_on_the_other_pc(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.choose("automatic")
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=1.0)
        prompts = [make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0])) for _ in range(2)]
        self.comfyui.close_gate("parent", find_seed(prompts[0]), 0, script.OUT_OF_MEMORY)
        results = [self.comfyui.run(prompt) for prompt in prompts]
        for prompt, result in zip(prompts, results, strict=True):
            self.assert_counts(result, 0, self.REMOTE_STEPS)
            self.assertEqual(self.list_gpus(result), [OTHER_PC])
            self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
        self.assertTrue(self.comfyui.run(prompts[0]).values.equal(results[0].values))

    def fail_second_pass(self, text="Text", **extra_data):
        """Runs two samplers whose results are saved. The second one runs out of memory once."""
        second = make_sampler(latent_image=["sampler", 0], positive=["other", 0], denoise=0.5)
        prompt = make_prompt(
            other=node(text, text=f"pass {second['inputs']['seed']}"),
            second=second,
            save_second=node("SaveLatent", samples=["second", 0], filename_prefix="image"),
        )
        self.comfyui.close_gate("parent", second["inputs"]["seed"], 0, script.OUT_OF_MEMORY)
        result = self.comfyui.run(prompt, **extra_data)
        sent = [event["event"] for event in result.select("message") if event["event"].startswith("execution_")]
        self.assertEqual(sent, ["execution_start", "execution_cached", "execution_success"], self.read_log())
        self.assertEqual([result.classes.count(name) for name in ("SaveLatent", "PaidText")], [2, text == "PaidText"])
        self.assert_like_alone([prompt], [result])
        return prompt, result

    def test_a_restart_after_a_lack_of_memory_repeats_no_finished_node(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.choose("automatic")
        _, result = self.fail_second_pass("PaidText")
        self.assert_counts(result, STEPS, self.REMOTE_STEPS)
        self.assertEqual(self.list_gpus(result), ["this GPU", OTHER_PC])

    def test_the_page_reports_its_use(self):
        self.assertEqual(self.comfyui.request("/distorch/presence", {}), {})

    def test_an_announcement_needs_a_count(self):
        self.assertEqual(self.comfyui.request("/distorch/queueing", {"count": 1}), {})
        for body in ({}, [], "8", {"count": "8"}, {"count": 0}, {"count": True}, {"count": 10**400}):
            with self.assertRaises(urllib.error.HTTPError) as raised:
                self.comfyui.request("/distorch/queueing", body)
            raised.exception.close()
            self.assertEqual(raised.exception.code, 400, body)

    def test_this_gpu_only_gets_comfyuis_own_error(self):
        self.choose("here")
        prompt = make_prompt()
        self.comfyui.close_gate("parent", find_seed(prompt), 0, script.OUT_OF_MEMORY)
        self.assertNotIn("distorch", self.comfyui.run(prompt).messages["execution_error"]["exception_message"])


class RoutesWithoutWorker(Routes):
    SETTINGS = WITHOUT_WORKERS
    REMOTE_STEPS = STEPS

    def test_a_failure_of_all_gpus_together_restarts_the_prompt_in_comfyui(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.choose("together")
        _, result = self.fail_second_pass("PaidText")
        self.assert_counts(result, STEPS, STEPS)
        self.assertIn("computed with ComfyUI's own model: the test has filled the GPU", result.text)
        self.assertEqual(result.history["distorch"]["samplers"]["second"]["engine"], "comfyui")

    def test_a_finished_sampler_of_run_on_is_used_once_and_stays_out_of_comfyuis_cache(self):
        prompt, result = self.fail_second_pass(distorch_run_on=OTHER_PC)
        self.assert_counts(result, STEPS, STEPS)
        self.choose("here")
        self.assert_local(self.comfyui.run(prompt), 2 * STEPS)
