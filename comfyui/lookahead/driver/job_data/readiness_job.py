# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The prompt of the readiness job.

It runs two steps of the demo model, which every agent has built in, or a direct child's kernels.
"""

from __future__ import annotations

from collections.abc import Collection

from .... import demo
from ....prompts import moves
from ....prompts.graph import Prompt

CHECK_NODE = "DistorchCheckFinite"  # exists only in a child
KERNELS_NODE = "DistorchTestKernels"  # exists only in a direct child
MODEL_FILE = "distorch_demo.safetensors"
TARGET = "check"
DIRECT_PROMPT: Prompt = {
    "kernels": {"class_type": KERNELS_NODE, "inputs": {}},
    TARGET: {"class_type": CHECK_NODE, "inputs": {"latent": ["kernels", 0]}},
}


def make_prompt(excludes: Collection[str]) -> Prompt:
    """Returns the prompt for the one PC that excludes leaves."""
    loader = {
        "model": MODEL_FILE,
        "dtype": "default",
        "virtual_vram_gb": 0.0,
        "allocation": "",
        "excludes": "\n".join(excludes),
    }
    sampler = {
        "model": ["model", 0],
        "positive": ["guidance", 0],
        "negative": ["text", 0],
        "latent_image": ["latent", 0],
        "seed": 0,
        "steps": 2,
        "cfg": 1.0,
        "sampler_name": "euler",
        "scheduler": "simple",
        "denoise": 1.0,
    }
    nodes = {
        "model": (moves.MODEL_LOADER, loader),
        "text": ("DistorchDemoText", {"prompt": demo.EXAMPLE}),
        "guidance": ("FluxGuidance", {"conditioning": ["text", 0], "guidance": 3.5}),
        "latent": ("EmptySD3LatentImage", {"width": 128, "height": 128, "batch_size": 1}),
        "sampler": ("KSampler", sampler),
        TARGET: (CHECK_NODE, {"latent": ["sampler", 0]}),
    }
    return {node: {"class_type": name, "inputs": inputs} for node, (name, inputs) in nodes.items()}
