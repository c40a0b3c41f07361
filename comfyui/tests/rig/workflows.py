# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The model files and the prompts of the rig."""

import itertools
import os
import pathlib
import re

import torch

from comfyui import wire

DEMO = pathlib.Path(__file__).resolve().parents[3] / "demo" / "demo.safetensors"
MODEL = "small.safetensors"
LORA = "style.safetensors"
STEPS = 4

_seeds = itertools.count(1000)


def write_file(path, tensors):
    """Replaces a file at once, so that no agent reads half of it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".part")
    partial.write_bytes(wire.pack(tensors))
    os.replace(partial, path)


def write_model(path, scale=1.0):
    """Writes two blocks of the demo model in float32. scale changes only weights that the file's id does not cover."""
    tensors, _ = wire.unpack(bytearray(DEMO.read_bytes()))
    weights = {name: weight.float() for name, weight in tensors.items() if not re.search(r"blocks\.[1-9]", name)}
    weights["final_layer.adaLN_modulation.1.weight"][128:] *= scale
    write_file(path, weights)


def write_lora(path, seed=0):
    generator = torch.Generator().manual_seed(seed)
    key = "diffusion_model.single_blocks.0.linear2.weight"
    shapes = {f"{key}.up": (256, 4), f"{key}.down": (4, 1280)}
    write_file(path, {name: 0.2 * torch.randn(shape, generator=generator) for name, shape in shapes.items()})


def node(class_type, **inputs):
    return {"class_type": class_type, "inputs": inputs}


def make_sampler(class_type="KSampler", **inputs):
    """Returns a sampler with a seed that no other one has."""
    settings = {"steps": STEPS, "cfg": 1.0, "sampler_name": "euler", "scheduler": "simple", "denoise": 1.0}
    links = {"model": ["model", 0], "positive": ["text", 0], "negative": ["text", 0], "latent_image": ["latent", 0]}
    return node(class_type, **{"seed": next(_seeds), **settings, **links, **inputs})


def make_prompt(**nodes):
    """Returns an ordinary workflow with a new seed. Arguments add or replace nodes."""
    return {
        "loader": node("UNETLoader", unet_name=MODEL, weight_dtype="default"),
        "model": node("ModelComputeDtype", model=["loader", 0], dtype="fp32"),  # so that both PCs round alike
        "text": node("Text", text="a circle"),
        "latent": node("EmptySD3LatentImage", width=64, height=64, batch_size=1),
        "sampler": make_sampler(),
        "save": node("SaveLatent", samples=["sampler", 0], filename_prefix="image"),
        **nodes,
    }


def add_second_sampler(prompt, source, **inputs):
    """Returns a prompt that saves the result of a further sampler, whose latent is from a node."""
    second = make_sampler(latent_image=[source, 0], denoise=0.5, **inputs)
    return {**prompt, "second": second, "save": node("SaveLatent", samples=["second", 0], filename_prefix="image")}


def find_seed(prompt):
    return prompt["sampler"]["inputs"]["seed"]
