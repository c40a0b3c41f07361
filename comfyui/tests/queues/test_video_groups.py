# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The check of all GPUs together, from a kept step to its repetition on two real agents."""

from rig import SWITCH_ON
from rig.scene import Scene
from rig.workflows import LORA, STEPS, make_prompt, make_sampler, node


def make_video(strength=0.5, **nodes):
    """The demo model makes only images, but its latent comes from a node with a length."""
    lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=strength)
    text = node("WithVision", conditioning=["text", 0])
    sampler = make_sampler(model=["lora", 0], positive=["vision", 0])
    return make_prompt(latent=node("EmptyClip", width=64, length=5), lora=lora, vision=text, sampler=sampler, **nodes)


class VideoGroups(Scene):
    SETTINGS = SWITCH_ON

    def run_shared(self, prompt, factor=1.0):
        """Sends a prompt to all GPUs for speed, whatever the core doubts. Their kept step is scaled by factor."""
        self.comfyui.request("/probe/scale-checked-step", {"factor": factor})
        self.comfyui.request("/probe/share-single-images", {"is_on": True})
        self.rig.write_settings({**self.SETTINGS, "distorch.shareSingleImages": True})
        try:
            result = self.comfyui.run(prompt)
        finally:
            self.rig.write_settings(self.SETTINGS)
            self.comfyui.request("/probe/share-single-images", {"is_on": False})
            self.comfyui.request("/probe/scale-checked-step", {"factor": 1.0})
        self.assert_like_alone([prompt], [result])
        return result

    def test_a_video_moves_only_with_a_kept_step_that_matches(self):
        self.assert_local(self.run_shared(make_video()))
        self.assertIn("has been compared on all GPUs together yet", self.read_log())

        self.assert_local(self.comfyui.run(make_video()))
        self.assert_local(self.run_shared(make_video(strength=0.6)))  # That step had another LoRA strength.
        self.assert_local(self.run_shared(make_video(), factor=1.2))
        self.assertRegex(
            " ".join(self.rig.plan()["status"]["returned"]), "stays on one GPU.* which rounding does not explain"
        )
        self.assert_local(self.run_shared(make_video()))

        self.comfyui.request("/distorch/retry", {})
        renumbered = make_video()
        renumbered["other"] = renumbered.pop("lora")
        renumbered["sampler"]["inputs"]["model"] = ["other", 0]
        self.assert_counts(self.run_shared(renumbered), 0, STEPS)
        self.assertIn("on all GPUs together differs from ComfyUI's by 0.0 %", self.read_log())

        self.SETTINGS = {**SWITCH_ON, "distorch.divideVideos": False}  # A pass holds for one value of this setting.
        self.assert_local(self.run_shared(make_video()))

        self.assert_local(self.comfyui.run(make_video()))
        self.assert_counts(self.comfyui.run(renumbered), 0, STEPS)  # A picked video returns without a check.
        self.assert_local(self.run_shared(make_video(), factor=1.2))
        self.assert_local(self.comfyui.run(renumbered))
