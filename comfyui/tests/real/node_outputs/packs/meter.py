# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts the matrix products on this process's simulated GPU, and writes the model files.

Without that GPU, it counts the calls of PyTorch's modules instead.

While the file in the variable UNEQUAL_FILE exists, a child's products differ by rounding, as those of another model of
GPU do. A guest gets no such variable, because it refuses a node that asks about a file of its own PC.
"""

import gc
import logging
import os
import sys
from unittest import mock

import comfy.clip_vision
import comfy.ldm.wan.model
import comfy.ops
import folder_paths
import nodes
import server
import torch
from aiohttp import web
from safetensors.torch import save_file

UNEQUAL_FILE = os.environ.get("UNEQUAL_FILE")
MONITORING_TOOL = 5  # distorch uses the lower ids.

kernels = sys.modules.get("simulated_device_kernels") or logging.getLogger("meter")
kernels.product_count = 0  # In a variable of this pack, it would be state that each node changes.


def count(product):
    kernels.product_count += 1
    if UNEQUAL_FILE and os.environ.get("DISTORCH_LOOKAHEAD_CHILD") and os.path.exists(UNEQUAL_FILE):
        product.mul_(1 + torch.finfo(product.dtype).eps)


def count_call(*_):
    kernels.product_count += 1


if hasattr(kernels, "product_hooks"):
    kernels.product_hooks.append(count)
else:  # A hook or a wrapper would count as replaced code.
    sys.monitoring.use_tool_id(MONITORING_TOOL, "meter")
    sys.monitoring.register_callback(MONITORING_TOOL, sys.monitoring.events.PY_START, count_call)
    sys.monitoring.set_local_events(MONITORING_TOOL, torch.nn.Module.__call__.__code__, sys.monitoring.events.PY_START)


@server.PromptServer.instance.routes.get("/meter")
async def read_counts(_):
    if not gc.get_freeze_count():  # ComfyUI's collection after each prompt would visit all modules.
        gc.freeze()
    return web.json_response({"products": kernels.product_count})


def draw_further_files(small, files):
    def draw_wan(**sizes):
        return small.draw_weights(comfy.ldm.wan.model.WanModel(**sizes, operations=comfy.ops.disable_weight_init))

    wan = draw_wan(dim=128, ffn_dim=128, num_heads=1, num_layers=2)
    projection = torch.nn.ModuleDict({"proj": torch.nn.Linear(1024, 4 * 128), "norm": torch.nn.LayerNorm(128)})
    adapter = {
        f"ip_adapter.{i}.to_{kind}_ip.weight": torch.randn(64, 128) / 6 for i in range(1, 140, 2) for kind in "kv"
    }
    return {
        "checkpoints/other": {name: 0.9 * weight for name, weight in files["checkpoints/xl"].items()},
        "diffusion_models/wan": {name: weight.half() for name, weight in wan.items()},
        "diffusion_models/wrapped_wan": draw_wan(dim=144, ffn_dim=32, num_heads=12, num_layers=30),
        "clip_vision/vit": comfy.clip_vision.convert_to_transformers(small.draw_image_encoder(), ""),
        "ipadapter/adapter": {**small.add_prefix("image_proj.", small.draw_weights(projection)), **adapter},
    }


def draw_adapted_files(small, files):
    """The narrow SDXL has no attention in the blocks that IPAdapter patches. This one has some in two of them."""
    config = small.SmallXL({**small.UNET, "transformer_depth": [1, 1], "transformer_depth_output": [1, 1, 1, 1]})
    config.set_inference_dtype(torch.float32, None)
    unet = small.add_prefix("model.diffusion_model.", small.draw_weights(config.get_model({}).diffusion_model))
    others = {name: each for name, each in files["checkpoints/xl"].items() if not name.startswith("model.")}
    adapter = files["ipadapter/adapter"]
    return {
        "checkpoints/xl_attentive": {**others, **unet},
        "ipadapter/narrow": {name: each[:32] if "_ip." in name else each for name, each in adapter.items()},
    }


class WriteModels:
    RETURN_TYPES = ()
    FUNCTION = "run"
    OUTPUT_NODE = True

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"demo": ("STRING", {})}}

    def run(self, demo):
        small = sys.modules[nodes.NODE_CLASS_MAPPINGS["WriteSmallModels"].__module__]
        torch.manual_seed(1)
        with mock.patch(
            "comfy.memory_management.aimdo_enabled", False
        ):  # With dynamic VRAM, a new layer has no weights.
            files = small.draw_files(demo)
            files.update(draw_further_files(small, files))
            if "IPAdapterAdvanced" in nodes.NODE_CLASS_MAPPINGS:
                files.update(draw_adapted_files(small, files))
        for name, tensors in files.items():
            path = os.path.join(folder_paths.models_dir, name + ".safetensors")
            os.makedirs(os.path.dirname(path), exist_ok=True)
            save_file({key: tensor.contiguous().clone() for key, tensor in tensors.items()}, path)
            os.utime(path, (0, 0))  # An agent waits for a new file to be complete.
        if interpolator := nodes.NODE_CLASS_MAPPINGS.get("RIFE VFI"):
            folder = os.path.dirname(sys.modules[interpolator.__module__].__file__)
            network = __import__(f"{interpolator.__module__}.rife_arch", fromlist=["IFNet"]).IFNet(arch_ver="4.7")
            os.makedirs(f"{folder}/../../ckpts/rife", exist_ok=True)
            torch.save(network.state_dict(), f"{folder}/../../ckpts/rife/rife49.pth")
        return {}


NODE_CLASS_MAPPINGS = {"WriteModels": WriteModels}
