# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The prompt of the readiness job, and its nodes. It runs a worker's kernels without a model file."""

from __future__ import annotations

from typing import Any

import comfy.ldm.modules.attention
import comfy.model_management
import torch

from ...prompts.graph import Prompt

CHECK_NODE = "DistorchCheckFinite"
MODEL_TYPE = "DISTORCH_TEST_MODEL"
HEAD_WIDTH = 128  # Every attention kernel supports it.
KERNELS = "kernels"
TARGET = "check"
TEST_PREFIX = "distorch-test-"  # It begins the id of each prompt that the smoke test puts into ComfyUI's queue.
DIRECT_PROMPT: Prompt = {
    "model": {"class_type": "DistorchTestModel", "inputs": {}},
    KERNELS: {"class_type": "DistorchTestKernels", "inputs": {"model": ["model", 0], "steps": 1}},
    TARGET: {"class_type": CHECK_NODE, "inputs": {"latent": [KERNELS, 0]}},
}


class _TestNode:
    FUNCTION = "run"
    CATEGORY = "distorch"
    DEV_ONLY = True  # ComfyUI's page does not offer it.

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": getattr(cls, "INPUTS", {})}


class TestModel(_TestNode):
    """Returns an object, which two processes can compare only by its lineage."""

    RETURN_TYPES = (MODEL_TYPE,)

    def run(self) -> tuple[object]:
        return (object(),)


class TestKernels(_TestNode):
    """Runs the kernels of a sampling."""

    INPUTS = {"model": (MODEL_TYPE,), "steps": ("INT",)}
    RETURN_TYPES = ("LATENT",)

    def run(self, model: object, steps: int) -> tuple[dict[str, torch.Tensor]]:
        device = comfy.model_management.get_torch_device()
        dtype = torch.float32 if device.type == "cpu" else torch.float16
        image = torch.randn(1, HEAD_WIDTH, 16, 16, device=device, dtype=dtype)
        weight = torch.randn(HEAD_WIDTH, HEAD_WIDTH, device=device, dtype=dtype) / HEAD_WIDTH
        tokens = torch.nn.functional.conv2d(image, weight[..., None, None]).flatten(2).mT.contiguous()
        for _ in range(steps):
            query = torch.nn.functional.linear(tokens, weight)
            tokens = comfy.ldm.modules.attention.optimized_attention(query, tokens, tokens, 1)
        return ({"samples": tokens.cpu()},)


class CheckFinite(_TestNode):
    """Ends the readiness job."""

    INPUTS = {"latent": ("LATENT",)}
    RETURN_TYPES = ()

    def run(self, latent: dict[str, Any]) -> tuple[()]:
        if not torch.isfinite(latent["samples"]).all():
            raise ArithmeticError("the other GPU's result is not finite; update its driver and PyTorch")
        return ()


# Each child has these, and so has ComfyUI while its smoke test is due.
NODE_CLASSES: dict[str, type] = {f"Distorch{cls.__name__}": cls for cls in (TestModel, TestKernels, CheckFinite)}
