# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that compute something else in a child than in ComfyUI, as nodes with random numbers or counters do."""

import copy
import os
from typing import Any

import torch

from . import families
from .paced import PROCESS

CHANGES = ["wrapper", "weights", "copy"]


class Number:
    RETURN_TYPES, FUNCTION, CATEGORY = ("FLOAT",), "choose", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"comfyui": ("FLOAT", {}), "child": ("FLOAT", {})}}

    def choose(self, **values: float) -> tuple[float]:
        return (values[PROCESS],)


def copy_options(args: dict[str, Any]) -> torch.Tensor:
    """Shares the tensors, because a simulated GPU cannot clone a storage."""
    options = args["model_options"]
    tensors = filter(torch.is_tensor, options["transformer_options"].values())
    copy.deepcopy(options, {id(tensor): tensor for tensor in tensors})
    return args["denoised"]


class Model:
    """Changes only ComfyUI's own model. Changed weights stay in the loader's cached output."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "patch", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"model": ("MODEL",), "change": (CHANGES,)}}

    def patch(self, model: Any, change: str) -> tuple[Any]:
        patched = model.clone()
        if change == "copy":  # as guidance nodes do
            patched.set_model_sampler_post_cfg_function(copy_options)
        elif PROCESS == "comfyui" and change == "wrapper":
            patched.set_model_unet_function_wrapper(
                lambda apply, args: apply(args["input"], args["timestep"], **args["c"]) + 10
            )
        elif PROCESS == "comfyui":  # Dynamic VRAM reads a weight from its file, and would miss a change in place.
            layer = patched.model.diffusion_model.final_layer.linear
            layer.weight = torch.nn.Parameter(-layer.weight, requires_grad=False)
        return (patched,)


if PROCESS == "child":  # ComfyUI learns these shapes from a node that does not run here
    for family in set(os.environ.get("DISTORCH_TEST_FAMILIES", "").split()).intersection(families.known()):
        families.SHAPES[families.shapes(families.build(family).diffusion_model.state_dict())] = family

NODES = {"DistorchTestDriftingNumber": Number, "DistorchTestDriftingModel": Model, "DistorchTestDriftingLora": Model}
