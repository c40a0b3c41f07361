# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""prompts/sizes.py on small prompts, and on the example workflows."""

import json
import os
import unittest

from prompts import node

from comfyui.prompts import sizes
from comfyui.prompts.sizes import Size

EXAMPLES = os.path.join(
    os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))), "example_workflows", "api"
)
IMAGE = node("EmptyLatentImage", width=832, height=1216, batch_size=2)
VIDEO = node("WanImageToVideo", width=832, height=480, length=241, batch_size=1, start_image=["photo", 0])
SAMPLED = node("KSampler", model=["model", 0], latent_image=["start", 0])
DECODED = {"start": IMAGE, "first": SAMPLED, "decode": node("VAEDecode", samples=["first", 0])}


def find(**nodes):
    """Returns the size of a sampler whose latent comes from the node "latent"."""
    prompt = {
        "model": node("UNETLoader"),
        "photo": node("LoadImage", image="a.png"),
        "sampler": node("KSampler", model=["model", 0], latent_image=["latent", 0]),
        **nodes,
    }
    return sizes.find_forward_size(prompt, "sampler")


class Sizes(unittest.TestCase):
    def test_latent_nodes(self):
        self.assertEqual(find(latent=IMAGE), Size(832, 1216, 1, 2))
        self.assertEqual(find(latent=VIDEO), Size(832, 480, 241, 1))
        repeated = node("RepeatLatentBatch", samples=["start", 0], amount=3)
        self.assertEqual(find(start=IMAGE, latent=repeated), Size(832, 1216, 1, 6))

    def test_constants_pass_through_primitives_and_switches(self):
        linked = node("EmptyLatentImage", width=["side", 0], height=512, batch_size=1)
        self.assertEqual(find(latent=linked, side=node("PrimitiveInt", value=768)), Size(768, 512, 1))
        for choice, want in ((True, Size(832, 1216, 1, 2)), (False, Size(832, 480, 241))):
            switch = node("ComfySwitchNode", switch=choice, on_true=["image", 0], on_false=["video", 0])
            self.assertEqual(find(latent=switch, image=IMAGE, video=VIDEO), want)

    def test_a_second_pass_has_its_own_size(self):
        for latent, want in (
            (SAMPLED, (832, 1216)),
            (node("LatentUpscaleBy", samples=["first", 0], scale_by=1.5), (1248, 1824)),
            (node("LatentUpscale", samples=["first", 0], width=1024, height=1536), (1024, 1536)),
            (node("LTXVLatentUpsampler", samples=["first", 0]), (1664, 2432)),
            (node("VAEEncode", pixels=["decode", 0]), (832, 1216)),
        ):
            self.assertEqual(find(latent=latent, **DECODED), Size(*want, 1, 2))

    def test_a_scaled_photo(self):
        scaled = node("ImageScaleToTotalPixels", image=["photo", 0], megapixels=4.0)
        self.assertEqual(find(latent=node("VAEEncode", pixels=["scaled", 0]), scaled=scaled), Size(2048, 2048))

    def test_sizes_that_only_running_can_tell(self):
        encoded = node("VAEEncode", pixels=["pixels", 0])
        self.assertEqual(find(latent=encoded, pixels=node("LoadImage", image="a.png")), Size())
        upscaled = node("ImageUpscaleWithModel", image=["decode", 0])
        self.assertEqual(find(latent=encoded, pixels=upscaled, **DECODED), Size(0, 0, 1, 2))
        for width in (["measure", 0], 0, -8, "wide", float("inf"), float("nan")):
            video = node("EmptyHunyuanLatentVideo", width=width, height=480, length=33, batch_size=1)
            self.assertEqual(find(latent=video, measure=node("GetImageSize", image=["photo", 0])), Size(0, 0, 33))

    def test_windows_and_tiles_limit_a_forward(self):
        windows = node("WanContextWindowsManual", model=["loader", 0], context_length=81)
        self.assertEqual(find(latent=VIDEO, model=windows, loader=node("UNETLoader")), Size(832, 480, 81))
        tiles = node("TiledDiffusion", model=["loader", 0], tile_width=1024, tile_height=768)
        self.assertEqual(find(latent=IMAGE, model=tiles, loader=node("UNETLoader")), Size(832, 768, 1, 2))

    def test_example_workflows(self):
        for name, sampler, latent in (
            ("wan22_image_to_video", "KSamplerAdvanced", "WanImageToVideo"),
            ("ltx2_video_and_sound", "Sampler", "EmptyLTXVLatentVideo"),
            ("flux2_klein", "Sampler", "EmptyFlux2LatentImage"),
        ):
            with open(os.path.join(EXAMPLES, f"distorch_{name}.json"), encoding="utf-8") as file:
                prompt = json.load(file)
            inputs = next(value["inputs"] for value in prompt.values() if value["class_type"] == latent)
            samplers = [key for key, value in prompt.items() if "latent_image" in value["inputs"]]
            self.assertIn(sampler, prompt[samplers[0]]["class_type"])
            for key in samplers:
                want = Size(inputs["width"], inputs["height"], inputs.get("length", 1))
                self.assertEqual(sizes.find_forward_size(prompt, key), want, name)
