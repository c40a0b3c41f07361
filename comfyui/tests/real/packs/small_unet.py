# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A small Stable Diffusion 1.5 that ComfyUI's own loaders detect, and a node that writes it and its ControlNet."""

from unittest import mock

import comfy.cldm.cldm
import comfy.ops
import comfy.supported_models
import safetensors.torch
import torch

SETTINGS = {
    "image_size": 32, "in_channels": 4, "out_channels": 4, "model_channels": 32, "num_res_blocks": [1, 1],
    "channel_mult": [1, 2], "transformer_depth": [1, 1], "transformer_depth_output": [1, 1, 1, 1],
    "transformer_depth_middle": 1, "context_dim": 64, "use_spatial_transformer": True,
    "use_linear_in_transformer": False, "legacy": False, "adm_in_channels": None,
}  # fmt: skip


class SmallUNet(comfy.supported_models.SD15):
    unet_config = {**comfy.supported_models.SD15.unet_config, "context_dim": 64, "model_channels": 32}


def draw_weights(module):
    generator, weights = torch.Generator().manual_seed(1), {}
    for name, t in module.state_dict().items():
        is_norm = t.dim() == 1 and name.endswith("weight")
        weights[name] = is_norm + torch.randn(t.shape, generator=generator) * (
            t[0].numel() ** -0.5 if t.dim() > 1 else 0.1
        )
    return weights


class WriteSmallUNet:
    RETURN_TYPES, FUNCTION, OUTPUT_NODE = (), "write", True

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"unet": ("STRING", {}), "controlnet": ("STRING", {})}}

    @mock.patch("comfy.memory_management.aimdo_enabled", False)  # With dynamic VRAM, a new layer has no weights.
    def write(self, unet, controlnet):
        config = SmallUNet(SETTINGS)
        config.set_inference_dtype(torch.float32, None)
        safetensors.torch.save_file(draw_weights(config.get_model({}, "").diffusion_model), unet)
        settings = {name: value for name, value in config.unet_config.items() if name != "out_channels"}
        torch.save(
            draw_weights(
                comfy.cldm.cldm.ControlNet(**settings, hint_channels=3, operations=comfy.ops.disable_weight_init)
            ),
            controlnet,
        )
        return {}


comfy.supported_models.models.append(SmallUNet)
NODE_CLASS_MAPPINGS = {"WriteSmallUNet": WriteSmallUNet}
