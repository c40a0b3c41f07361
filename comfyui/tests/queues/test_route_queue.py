# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Routes from end to end, through the hooks and two agents. Each image is compared with ComfyUI's. See rig/."""

import re
import urllib.error

import script
from rig import OTHER_PC, SWITCH_ON, THIS_PC
from rig.scene import MAX_ROUNDING, Scene, measure_error
from rig.workflows import LORA, STEPS, find_seed, make_prompt, make_sampler, node

from comfyui.lookahead.core.placement.origins import STAMP_KEY


class Routes(Scene):
    def choose(self, route):
        """Single images move only by the menu, so that no forecast decides a test."""
        self.rig.write_settings({**SWITCH_ON, "distorch.route": route, "distorch.shareSingleImages": False})

    def list_gpus(self, result):
        return [gpu for sampler in result.history["distorch"]["samplers"].values() for gpu in sampler["gpus"]]

    def test_each_choice_of_the_menu_gives_comfyuis_image(self):
        for route, gpus in ((OTHER_PC, [OTHER_PC]), ("together", ["this GPU", OTHER_PC]), ("here", ["this GPU"])):
            self.choose(route)
            prompt = make_prompt()
            result = self.comfyui.run(prompt)
            self.assert_counts(result, *((STEPS, 0) if route == "here" else (0, STEPS)))
            if route == "together":  # The coordinator may leave a GPU out.
                gpus = [gpu for gpu, pc in zip(gpus, (THIS_PC, OTHER_PC)) if re.search(rf"{pc} \d+ %", result.text)]
            self.assertEqual(self.list_gpus(result), gpus)
            self.assert_like_alone([prompt], [result])

    def test_a_chosen_gpu_samples_again_although_the_cache_has_another_gpus_image(self):
        prompt = make_prompt()
        for route, gpu, counts in (("here", "this GPU", (STEPS, 0)), (OTHER_PC, OTHER_PC, (0, STEPS))) * 2:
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
        self.assert_counts(again, 0, STEPS)
        self.assertTrue(again.values.equal(first.values))
        self.assertIsNone(again.files[0]["extra_pnginfo"])
        self.rig.write_settings({})
        unrouted = self.comfyui.run(make_prompt(), extra_pnginfo=saved)
        self.assertEqual(unrouted.files[0]["extra_pnginfo"], {"workflow": {"extra": {}}})

    def test_a_sampler_that_runs_out_of_memory_continues_on_the_other_pc(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.choose("automatic")
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=1.0)
        prompts = [make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0])) for _ in range(2)]
        self.comfyui.close_gate("parent", find_seed(prompts[0]), 0, script.OUT_OF_MEMORY)
        results = [self.comfyui.run(prompt) for prompt in prompts]
        for prompt, result in zip(prompts, results, strict=True):
            self.assert_counts(result, 0, STEPS)
            self.assertEqual(self.list_gpus(result), [OTHER_PC])
            self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
        self.assertTrue(self.comfyui.run(prompts[0]).values.equal(results[0].values))

    def test_the_page_reports_its_use(self):
        self.assertEqual(self.comfyui.request("/distorch/presence", {}), {})

    def test_an_announcement_needs_a_count(self):
        self.assertEqual(self.comfyui.request("/distorch/queueing", {"count": 1}), {})
        for body in ({}, [], "8", {"count": "8"}, {"count": 0}, {"count": True}, {"count": 10**400}):
            with self.assertRaises(urllib.error.HTTPError) as raised:
                self.comfyui.request("/distorch/queueing", body)
            self.assertEqual(raised.exception.code, 400, body)

    def test_this_gpu_only_gets_comfyuis_own_error(self):
        self.choose("here")
        prompt = make_prompt()
        self.comfyui.close_gate("parent", find_seed(prompt), 0, script.OUT_OF_MEMORY)
        self.assertNotIn("distorch", self.comfyui.run(prompt).messages["execution_error"]["exception_message"])
