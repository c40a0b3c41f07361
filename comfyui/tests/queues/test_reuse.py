# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A prompt that continues an earlier image gets that image's result. Each one is compared with ComfyUI alone."""

from rig.scene import Scene
from rig.workflows import STEPS, add_second_sampler, make_prompt, make_sampler, node, write_lora


class ContinuedImages(Scene):
    def test_an_upscale_reuses_the_image_of_either_gpu(self):
        prompts = [make_prompt() for _ in range(3)]
        results = self.rig.run_queue(prompts)
        self.assert_local(results[0])
        self.assert_served(results[1])
        for prompt, first in zip(prompts[:2], results):
            upscale = add_second_sampler(prompt, "sampler")
            result = self.comfyui.run(upscale)
            self.assert_local(result, STEPS)
            self.assert_like_alone([upscale], [result])
            samplers = result.history["distorch"]["samplers"]
            self.assertEqual(samplers["sampler"], first.history["distorch"]["samplers"]["sampler"])

    def test_a_queue_of_upscales_reuses_its_images_on_both_gpus(self):
        prompts = [make_prompt() for _ in range(3)]
        self.rig.run_queue(prompts)
        upscales = [add_second_sampler(prompt, "sampler") for prompt in prompts[:2]]
        first, gate = self.rig.hold(make_prompt())
        ids = self.rig.queue_ahead(upscales)
        self.comfyui.open_gate(gate)
        self.comfyui.wait_for_result(first)
        results = [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
        for result in results:
            self.assert_counts(result, 0, 0)
        self.assert_like_alone(upscales, results)

    def test_an_image_is_sampled_again_after_comfyui_has_dropped_an_impure_node_before_it(self):
        prompt = make_prompt(text=node("FickleText", text="a circle"))
        self.comfyui.run(prompt)
        self.comfyui.run(make_prompt())
        self.assert_local(self.comfyui.run(add_second_sampler(prompt, "sampler")), 2 * STEPS)

    def test_a_change_in_place_reaches_no_later_prompt(self):
        prompt = make_prompt(halved=node("HalveInPlace", samples=["sampler", 0]))
        for count in (2 * STEPS, STEPS, STEPS):
            upscale = add_second_sampler(prompt, "halved")
            result = self.comfyui.run(upscale)
            self.assert_local(result, count)
            self.assert_like_alone([upscale], [result])
            self.run_on_both(make_prompt())

    def test_an_image_is_sampled_again_after_its_lora_was_replaced(self):
        path = self.rig.models / "loras" / "continued.safetensors"
        write_lora(path)
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=path.name, strength_model=1.0)
        prompt = make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0]))
        self.comfyui.run(prompt)
        self.run_on_both(make_prompt())
        write_lora(path, seed=1)
        upscale = add_second_sampler(prompt, "sampler")
        result = self.comfyui.run(upscale)
        self.assert_local(result, 2 * STEPS)
        self.assert_like_alone([upscale], [result])

    def run_on_both(self, prompt):
        """Evicts the previous prompt from both caches."""
        self.comfyui.run(prompt)
        self.rig.alone.run(prompt)
