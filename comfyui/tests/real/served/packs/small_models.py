# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets ComfyUI's own loaders read a narrow SDXL, CLIP and VAE, and has nodes that write such files and save results."""

import functools
import logging
import os
import traceback

import comfy.cldm.cldm
import comfy.cli_args
import comfy.clip_model
import comfy.model_management
import comfy.ops
import comfy.sd
import comfy.supported_models
import folder_paths
import torch
from safetensors.torch import load_file, save_file
from spandrel.architectures.Compact import Compact

UNET = {
    "image_size": 32, "in_channels": 4, "out_channels": 4, "model_channels": 32, "num_res_blocks": [1, 1],
    "channel_mult": [1, 2], "transformer_depth": [0, 1], "transformer_depth_output": [0, 0, 1, 1],
    "transformer_depth_middle": 1, "context_dim": 128, "use_spatial_transformer": True,
    "use_linear_in_transformer": True, "legacy": False, "adm_in_channels": 1600, "num_classes": "sequential",
}  # fmt: skip
VAE = {
    "double_z": True, "resolution": 256, "in_channels": 3, "out_ch": 3, "ch": 32, "ch_mult": [1, 1, 1, 1],
    "num_res_blocks": 1, "attn_resolutions": [], "dropout": 0.0,
}  # fmt: skip
CLIP = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3, "num_attention_heads": 2}
VISION = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "projection_dim": 1024}
UNCLIP_UNET = {**UNET, "context_dim": 64, "adm_in_channels": 2048}
VIDEO_UNET = {
    **UNET, "in_channels": 8, "context_dim": 1024, "adm_in_channels": 768, "use_temporal_resblock": True,
    "use_temporal_attention": True, "extra_ff_mix_layer": True, "use_spatial_context": True,
    "merge_strategy": "learned_with_images", "merge_factor": 0.0, "video_kernel_size": [3, 1, 1],
}  # fmt: skip
RANK = 4
LORA_SIZE = 0.3  # the norm of a difference, relative to its weight's
STOCK_CLIP = comfy.clip_model.CLIPTextModel.__init__
STOCK_VISION = comfy.clip_model.CLIPVisionModelProjection.__init__
STOCK_VAE = comfy.sd.AutoencoderKL


class SmallXL(comfy.supported_models.SDXL):
    unet_config = {name: UNET[name] for name in ("model_channels", "context_dim", "adm_in_channels")}
    unet_extra_config = {"num_heads": -1, "num_head_channels": 16}


class SmallUnCLIP(comfy.supported_models.SD21UnclipH):
    unet_config = {name: UNCLIP_UNET[name] for name in SmallXL.unet_config}
    unet_extra_config = SmallXL.unet_extra_config


class SmallVideo(comfy.supported_models.SVD_img2vid):
    unet_config = {name: VIDEO_UNET[name] for name in SmallXL.unet_config}
    unet_extra_config = SmallXL.unet_extra_config


def log_use(load):
    """Logs each call that uses a model, whether ComfyUI's own or the cluster's. An adopted node uses none."""

    @functools.wraps(load)
    def log_and_load(patchers, *args, **kwargs):
        if all(frame.name != "__init__" for frame in traceback.extract_stack()):  # A new text encoder loads itself.
            logging.info("a call uses %s", type(patchers[0].model).__name__)
        return load(patchers, *args, **kwargs)

    return log_and_load


comfy.supported_models.models.extend((SmallXL, SmallUnCLIP, SmallVideo))
comfy.clip_model.CLIPVisionModelProjection.__init__ = lambda self, config, *args: STOCK_VISION(
    self, {**config, **VISION}, *args
)
comfy.clip_model.CLIPTextModel.__init__ = lambda self, config, *args: STOCK_CLIP(self, {**config, **CLIP}, *args)
comfy.sd.AutoencoderKL = lambda ddconfig, embed_dim, **_: STOCK_VAE(ddconfig={**ddconfig, **VAE}, embed_dim=embed_dim)
comfy.model_management.load_models_gpu = log_use(comfy.model_management.load_models_gpu)


def draw_weights(module):
    weights = {}
    for name, t in module.state_dict().items():
        is_norm = t.dim() == 1 and name.endswith("weight")
        weights[name] = is_norm + torch.randn(t.shape) * (t[0].numel() ** -0.5 if t.dim() > 1 else 0.1)
    return weights


def draw_adapter(kind, weight):
    """Returns the tensors of one layer, by the ends of their names."""
    rows, columns = weight.shape
    spread = LORA_SIZE * weight.std()
    if kind == "diff":
        return {"diff": spread * torch.randn(rows, columns)}
    if kind == "lokr":
        return {"lokr_w1": torch.randn(4, 4), "lokr_w2": spread * torch.randn(rows // 4, columns // 4)}
    up = spread * torch.randn(rows, RANK)
    down = torch.randn(RANK, columns)
    alpha = torch.tensor(RANK**0.5)
    if kind == "loha":
        second = {"hada_w2_a": torch.randn(rows, RANK) / RANK**0.5, "hada_w2_b": torch.randn(RANK, columns)}
        return {"hada_w1_a": up, "hada_w1_b": down, "alpha": alpha, **second}
    pair = {"lora_up.weight": up, "lora_down.weight": down, "alpha": alpha}
    if kind == "dora":
        pair["dora_scale"] = weight.norm(dim=1, keepdim=True) * (0.8 + 0.4 * torch.rand(rows, 1))
    return pair


def draw_lora(kind, weights):
    """Returns a LoRA for the attention layers."""
    layers = {name.removesuffix(".weight"): t.float() for name, t in weights.items() if t.dim() == 2 and "attn" in name}
    return {f"{layer}.{end}": t for layer, weight in layers.items() for end, t in draw_adapter(kind, weight).items()}


def add_prefix(prefix, weights):
    return {prefix + name: t for name, t in weights.items()}


def draw_image_encoder():
    """Returns a narrow ViT-L with OpenCLIP's names, as checkpoints store it."""
    width = VISION["hidden_size"]
    shapes = {"class_embedding": (width,), "conv1.weight": (width, 3, 14, 14), "positional_embedding": (257, width)}
    shapes["proj"] = (width, VISION["projection_dim"])
    layers = {"ln_pre.": (width,), "ln_post.": (width,)}
    for number in range(24):
        block = f"transformer.resblocks.{number}."
        layers.update({block + name: (width,) for name in ("ln_1.", "ln_2.")})
        layers.update({block + name: (width, width) for name in ("attn.out_proj.", "mlp.c_fc.", "mlp.c_proj.")})
        layers[block + "attn.in_proj_"] = (3 * width, width)
    for name, shape in layers.items():
        shapes.update({name + "weight": shape, name + "bias": shape[:1]})
    return {
        name: (name.endswith("weight") and len(shape) == 1) + 0.1 * torch.randn(shape) for name, shape in shapes.items()
    }


def draw_vision_checkpoint(config):
    config.set_inference_dtype(torch.float32, None)
    tensors = config.process_unet_state_dict_for_saving(draw_weights(config.get_model({}, "").diffusion_model))
    tensors.update(config.process_vae_state_dict_for_saving(draw_weights(comfy.sd.AutoencoderKL({"z_channels": 4}, 4))))
    if target := config.clip_target():
        tensors.update(config.process_clip_state_dict_for_saving(draw_weights(target.clip())))
    return {**tensors, **add_prefix(config.clip_vision_prefix, draw_image_encoder())}


def draw_files(demo):
    """Returns the tensors of each file, by its path in ComfyUI's model folder without the extension."""
    flux = {name: t.float() * (1 + 0.05 * torch.randn(t.shape)) for name, t in load_file(demo).items()}
    config = SmallXL(UNET)
    config.set_inference_dtype(torch.float32, None)
    unet = draw_weights(config.get_model({}, "").diffusion_model)
    clip = {name: t.half() for name, t in draw_weights(config.clip_target().clip()).items()}
    settings = {name: value for name, value in config.unet_config.items() if name != "out_channels"}
    controlnet = comfy.cldm.cldm.ControlNet(**settings, hint_channels=3, operations=comfy.ops.disable_weight_init)
    prefix = "clip_l.transformer."
    files = {
        "diffusion_models/flux": flux,
        "diffusion_models/unet": unet,
        "checkpoints/xl": {
            **config.process_unet_state_dict_for_saving(dict(unet)),
            **config.process_clip_state_dict_for_saving(dict(clip)),
            **config.process_vae_state_dict_for_saving(draw_weights(comfy.sd.AutoencoderKL({"z_channels": 4}, 4))),
        },
        "text_encoders/clip_l": {name.removeprefix(prefix): t for name, t in clip.items() if name.startswith(prefix)},
        "vae/ae": draw_weights(comfy.sd.AutoencoderKL({"z_channels": 16}, 16)),
        "embeddings/style": {"clip_l": torch.randn(2, 64), "clip_g": torch.randn(2, 64)},
        "controlnet/edges": draw_weights(controlnet),
        "upscale_models/twice": draw_weights(Compact(num_feat=8, num_conv=1, upscale=2)),
    }
    targets = {
        "flux": add_prefix("diffusion_model.", flux),
        "xl": {**add_prefix("diffusion_model.", unet), **add_prefix("text_encoders.", clip)},
    }
    for family, weights in targets.items():
        for kind in ("lora", "loha", "lokr", "dora", "diff"):
            files[f"loras/{family}_{kind}"] = draw_lora(kind, weights)
    files["checkpoints/unclip"] = draw_vision_checkpoint(SmallUnCLIP(UNCLIP_UNET))
    files["checkpoints/video"] = draw_vision_checkpoint(SmallVideo(VIDEO_UNET))
    return files


class Node:
    RETURN_TYPES = ()
    FUNCTION = "run"
    OUTPUT_NODE = True
    INPUTS = {}

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {name: (kind, {}) for name, kind in cls.INPUTS.items()}}


class WriteSmallModels(Node):
    INPUTS = {"folder": "STRING", "demo": "STRING", "seed": "INT"}

    def run(self, folder, demo, seed):
        torch.manual_seed(seed)
        for name, tensors in draw_files(demo).items():
            path = os.path.join(folder, name + ".safetensors")
            os.makedirs(os.path.dirname(path), exist_ok=True)
            save_file({key: t.contiguous().clone() for key, t in tensors.items()}, path)
        return {}


class SetFlag(Node):
    """Changes a switch of ComfyUI's command line, which saves a start of ComfyUI."""

    INPUTS = {"name": "STRING", "value": "BOOLEAN"}

    def run(self, name, value):
        assert hasattr(comfy.cli_args.args, name), name
        setattr(comfy.cli_args.args, name, value)
        return {}


class SaveResult(Node):
    """Saves a latent and an image without rounding them."""

    INPUTS = {"latent": "LATENT", "image": "IMAGE", "name": "STRING"}

    def run(self, latent, image, name):
        tensors = {"latent": latent["samples"].float().contiguous(), "image": image.float().contiguous()}
        save_file(tensors, os.path.join(folder_paths.get_output_directory(), name))
        return {}


NODE_CLASS_MAPPINGS = {cls.__name__: cls for cls in (WriteSmallModels, SetFlag, SaveResult)}
