# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes whose effect differs between ComfyUI and a child, as it would with a counter or after an earlier prompt."""

import os

import comfy.k_diffusion.sampling as k_sampling
import comfy.latent_formats
import comfy.lora
import comfy.sample
import comfy.samplers
import torch

IS_CHILD = bool(os.environ.get("DISTORCH_LOOKAHEAD_CHILD"))


class OppositeNoise:
    def __getattr__(self, name):
        return (lambda *args, **kwargs: -torch.randn(*args, **kwargs)) if name == "randn" else getattr(torch, name)


def scale(function):
    return lambda *args, **kwargs: 0.9 * function(*args, **kwargs)


def pass_on(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


comfy.sample.sample = pass_on(comfy.sample.sample)  # Several popular packs do this, and it must end no key.

# The owner and name of each global, and its value in ComfyUI alone.
GLOBALS = {
    "guidance": (comfy.samplers, "cfg_function", scale(comfy.samplers.cfg_function)),
    "merge": (comfy.lora, "calculate_weight", scale(comfy.lora.calculate_weight)),
    "noise": (k_sampling, "torch", OppositeNoise()),
    "method": (comfy.latent_formats.SDXL, "process_out", scale(comfy.latent_formats.SDXL.process_out)),
}
STOCK = {kind: getattr(owner, name) for kind, (owner, name, _) in GLOBALS.items()}


class GuessNumber:
    """Returns a seed and a strength. kind names the output that differs, or the global that only ComfyUI replaces."""

    RETURN_TYPES = ("INT", "FLOAT")
    FUNCTION = "run"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"kind": ("STRING", {})}}

    def run(self, kind):
        for other, (owner, name, replacement) in GLOBALS.items():
            setattr(owner, name, replacement if other == kind and not IS_CHILD else STOCK[other])
        return 1 + (IS_CHILD and kind == "seed"), 0.2 if IS_CHILD and kind == "strength" else 0.9


NODE_CLASS_MAPPINGS = {"GuessNumber": GuessNumber}
