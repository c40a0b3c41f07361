# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets ComfyUI's text-to-image nodes run with empty model files. The server and the executor stay real."""

import time

import comfy.utils
import nodes
import torch
from PIL import Image

NODE_CLASS_MAPPINGS = {}

SLOW_STEPS = 100  # A sampler with more steps waits in each, so that a client can interrupt it.


class Opaque:
    """A model or a conditioning."""

    def __repr__(self):
        return "<repr>"


def sample(_, steps, latent_image, **_inputs):
    """Reports each step with a preview. It raises for a video latent, as an image model does."""
    if latent_image["samples"].dim() != 4:
        raise IndexError("tuple index out of range")
    progress = comfy.utils.ProgressBar(steps)
    for step in range(steps):
        progress.update_absolute(step + 1, steps, ("JPEG", Image.new("RGB", (8, 8)), 512))
        time.sleep(0.5 if steps > SLOW_STEPS else 0)
    return (latent_image,)


for loader in (nodes.UNETLoader, nodes.CLIPLoader, nodes.VAELoader, nodes.CLIPTextEncode):
    setattr(loader, loader.FUNCTION, lambda *_, **_inputs: (Opaque(),))
nodes.KSampler.sample = sample
nodes.VAEDecode.decode = lambda *_, **_inputs: (torch.zeros(1, 64, 64, 3),)
