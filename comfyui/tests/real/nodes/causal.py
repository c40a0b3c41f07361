# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes for the checks of causal models."""

import json
import os
import pathlib
import time

import comfy.ldm.wan.model
import comfy.model_management
import comfy.ops
import folder_paths
import torch
from safetensors.torch import save_file

WIDTH, TEXT_WIDTH = 256, 64


class Files:
    """Writes a small WAN with and without the mark of a causal model, and a LoRA, into ComfyUI's model folders."""

    RETURN_TYPES, FUNCTION, CATEGORY, OUTPUT_NODE = (), "write", "distorch/test", True

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}}

    def write(self):
        random = torch.Generator().manual_seed(1)

        def draw(*shape):
            return torch.randn(shape, generator=random) / max(torch.Size(shape[1:]).numel(), 4) ** 0.5

        sizes = {"dim": WIDTH, "ffn_dim": 320, "num_heads": 2, "num_layers": 3, "text_dim": TEXT_WIDTH}
        model = comfy.ldm.wan.model.WanModel(**sizes, device="meta", operations=comfy.ops.disable_weight_init)
        weights = {name: draw(*t.shape) + ("norm" in name) for name, t in model.state_dict().items()}
        for name, mark in (("causal", {"causal_ar": True}), ("unmarked", {})):
            config = json.dumps({"transformer": {"text_dim": TEXT_WIDTH, **mark}})
            save_file(
                weights,
                os.path.join(folder_paths.models_dir, "diffusion_models", name + ".safetensors"),
                {"config": config},
            )
        lora = {}
        for layer in ("0.self_attn.k", "1.self_attn.v", "2.cross_attn.v"):
            lora[f"diffusion_model.blocks.{layer}.lora_up.weight"] = draw(WIDTH, 4)
            lora[f"diffusion_model.blocks.{layer}.lora_down.weight"] = draw(4, WIDTH)
        save_file(lora, os.path.join(folder_paths.models_dir, "loras", "causal_lora.safetensors"))
        return {}


class Pause:
    """Creates a file before the chunk that starts at a latent frame, and waits until the check has deleted it."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "patch", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",), "frame": ("INT", {}), "file": ("STRING", {})}}

    def patch(self, model, frame, file):
        def call(apply, args):
            if args["c"]["transformer_options"]["ar_state"]["start_frame"] == frame and args["timestep"][0] == 1:
                pathlib.Path(file).touch()
            while os.path.exists(file):
                comfy.model_management.throw_exception_if_processing_interrupted()
                time.sleep(0.01)
            return apply(args["input"], args["timestep"], **args["c"])

        model = model.clone()
        model.set_model_unet_function_wrapper(call)
        return (model,)


NODES = {"DistorchTestCausalFiles": Files, "DistorchTestPause": Pause}
