# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Workflows that put their VAE and encoder on the second GPU.

A simulated process computes only on its first GPU. So ComfyUI cannot run these workflows itself, and the reference is
the same workflow without that choice.
"""

from .checks import plain
from .pc import Case


def selected(g):
    g.load()
    g.vae = g.add("SelectVAEDevice", vae=g.vae, device="gpu:1")
    clip = g.add("SelectCLIPDevice", clip=g.clip, device="gpu:1")
    for encoded, _ in g.texts.values():
        g[encoded]["inputs"]["clip"] = clip
    return g.render()


class ChosenDevices(Case):
    FLAGS = ("--cuda-device", "0,1")

    def assert_served_like_plain(self, build):
        for seed in range(2):
            result = self.serve(build, seed)
            self.assertEqual((result.engine, result.products), ("comfyui", 0), result.log)
        self.assertNotIn("is ready to sample", result.log, "the second prompt has started another child")
        self.assert_like_fresh(result, plain, seed)

    def test_the_gpu_of_select_device_takes_prompts(self):
        self.assert_served_like_plain(selected)
