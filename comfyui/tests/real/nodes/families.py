# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A small model of random weights for each family, as a MODEL of this ComfyUI and as a file for the cluster.

ComfyUI's own classes make them, from a unet_config that has every number. Its
detection takes several of them for granted, from the widths of published models,
so these small ones are named to it; what shapes do not tell the cluster is in the
file's metadata. DISTORCH_TEST_MODELS names the folder that the cluster reads.
"""

import json
import os
import types
from unittest import mock

import comfy.model_detection
import comfy.model_management
import comfy.model_patcher
import comfy.supported_models
import safetensors.torch
import torch
from comfy.ldm.chroma.model import ChromaParams

FOLDER = os.environ["DISTORCH_TEST_MODELS"]
CATEGORY = "distorch/test"

WAN = {
    "image_model": "wan2.1", "model_type": "t2v", "dim": 256, "num_heads": 2, "ffn_dim": 384, "num_layers": 2, "in_dim": 16, "out_dim": 16,
    "text_dim": 64, "patch_size": (1, 2, 2), "freq_dim": 256, "window_size": (-1, -1), "qk_norm": True, "cross_attn_norm": True, "eps": 1e-6,
}
LUMINA = {
    "image_model": "lumina2", "patch_size": 2, "in_channels": 16, "dim": 96, "cap_feat_dim": 40, "n_layers": 2, "qk_norm": True, "n_heads": 4,
    "n_kv_heads": 2, "axes_dims": [8, 8, 8], "axes_lens": [300, 512, 512], "rope_theta": 10000.0, "ffn_dim_multiplier": 4.0,
}
HUNYUAN = {
    "image_model": "hunyuan_video", "in_channels": 16, "out_channels": 16, "vec_in_dim": 24, "context_in_dim": 40, "hidden_size": 64, "mlp_ratio": 4.0,
    "num_heads": 2, "depth": 2, "depth_single_blocks": 1, "axes_dim": [8, 12, 12], "theta": 256, "patch_size": [1, 2, 2], "qkv_bias": True,
    "guidance_embed": True, "byt5": False, "meanflow": False, "use_cond_type_embedding": False, "vision_in_dim": None, "meanflow_sum": False,
}
LTX2 = {
    "image_model": "ltxav", "in_channels": 128, "num_layers": 2, "cross_attention_dim": 64, "attention_head_dim": 16, "num_attention_heads": 4,
    "audio_cross_attention_dim": 48, "audio_attention_head_dim": 12, "audio_num_attention_heads": 4, "caption_channels": 40, "caption_proj_before_connector": True,
    "caption_projection_first_linear": False, "causal_temporal_positioning": True, "use_middle_indices_grid": True, "rope_type": "split",
    "frequencies_precision": "float64", "av_ca_timestep_scale_multiplier": 1000.0, "cross_attention_adaln": True, "apply_gated_attention": True,
    "connector_num_layers": 1, "connector_attention_head_dim": 16, "connector_num_attention_heads": 4, "connector_apply_gated_attention": True,
    "audio_connector_attention_head_dim": 12, "audio_connector_num_attention_heads": 4, "use_keyframes_abs_pos_embedding": False,
}
LTX20 = {
    **LTX2, "caption_channels": 48, "caption_proj_before_connector": False, "caption_projection_first_linear": True, "cross_attention_adaln": False,
    "apply_gated_attention": False, "connector_attention_head_dim": 12, "connector_apply_gated_attention": False,
}

LTXV = {
    "in_channels": 128, "cross_attention_dim": 64, "attention_head_dim": 32, "num_attention_heads": 2, "caption_channels": 40, "num_layers": 2,
    "causal_temporal_positioning": True,
}

SEEDS = {"wan_high_noise": 2, "wan_low_noise": 3}  # files of one content are one model

# Name: the class in comfy.supported_models, its unet_config, the file's metadata, the
# latent's shape and the width of the text.
FAMILIES = {
    "flux2": ("Flux2", {
        "image_model": "flux2", "in_channels": 128, "out_channels": 128, "patch_size": 1, "vec_in_dim": None, "context_in_dim": 40, "hidden_size": 64,
        "mlp_ratio": 3.0, "num_heads": 2, "depth": 2, "depth_single_blocks": 2, "axes_dim": [8, 8, 8, 8], "theta": 2000, "qkv_bias": False,
        "guidance_embed": True, "global_modulation": True, "mlp_silu_act": True, "ops_bias": False, "default_ref_method": "index",
        "ref_index_scale": 10.0, "txt_ids_dims": [3],
    }, {"axes_dim": "8,8,8,8"}, (1, 128, 6, 4), 40),
    "qwen_image": ("QwenImage", {
        "image_model": "qwen_image", "in_channels": 64, "out_channels": 16, "num_layers": 2, "attention_head_dim": 32, "num_attention_heads": 2,
        "joint_attention_dim": 40, "axes_dims_rope": (8, 12, 12),
    }, {"axes_dim": "8,12,12"}, (1, 16, 1, 8, 6), 40),
    "wan_t2v": ("WAN21_T2V", WAN, {}, (1, 16, 3, 8, 6), 64),
    "wan_i2v": ("WAN21_I2V", {**WAN, "model_type": "i2v", "in_dim": 36}, {}, (1, 16, 3, 8, 6), 64),
    "wan_high_noise": ("WAN21_T2V", WAN, {}, (1, 16, 3, 8, 6), 64),
    "wan_low_noise": ("WAN21_T2V", WAN, {}, (1, 16, 3, 8, 6), 64),  # the other model of the pair
    "wan_vace": ("WAN21_Vace", {**WAN, "model_type": "vace", "vace_layers": 2, "vace_in_dim": 96}, {}, (1, 16, 3, 8, 6), 64),
    "wan22_5b": ("WAN22_T2V", {**WAN, "in_dim": 48, "out_dim": 48}, {}, (1, 48, 3, 6, 4), 64),
    "chroma": ("Chroma", {
        "image_model": "chroma", "in_channels": 64, "out_channels": 64, "patch_size": 2, "context_in_dim": 40, "hidden_size": 256, "mlp_ratio": 4.0,
        "num_heads": 2, "depth": 2, "depth_single_blocks": 2, "axes_dim": [16, 56, 56], "theta": 10000, "qkv_bias": True, "in_dim": 64,
        "out_dim": 256, "hidden_dim": 64, "n_layers": 5,
        **{k: v for k, v in {"txt_ids_dims": [], "vec_in_dim": None}.items() if k in ChromaParams.__dataclass_fields__},
    }, {}, (1, 16, 8, 6), 40),
    "krea2": ("Krea2", {
        "image_model": "krea2", "features": 128, "heads": 4, "kvheads": 2, "layers": 2, "patch": 2, "channels": 16, "txtlayers": 3, "txtdim": 64,
        "txtheads": 2, "txtkvheads": 2, "multiplier": 1,
    }, {}, (1, 16, 1, 8, 6), 192),
    "sd35": ("SD3", {
        "in_channels": 16, "out_channels": 16, "patch_size": 2, "depth": 2, "input_size": None, "adm_in_channels": 48, "num_patches": 64,
        "context_embedder_config": {"target": "torch.nn.Linear", "params": {"in_features": 40, "out_features": 128}}, "pos_embed_max_size": 8,
        "qk_norm": "rms", "pos_embed_scaling_factor": None, "x_block_self_attn_layers": [0],
    }, {}, (1, 16, 8, 6), 40),
    "hunyuan_video": ("HunyuanVideo", HUNYUAN, {"axes_dim": "8,12,12"}, (1, 16, 3, 8, 6), 40),
    "hunyuan_i2v": ("HunyuanVideoI2V", {**HUNYUAN, "in_channels": 33, "guidance_embed": False}, {"axes_dim": "8,12,12"}, (1, 16, 3, 8, 6), 40),
    "ltx2": ("LTXAV", LTX2, {}, (1, 128, 3, 4, 6), 112),
    "ltx20": ("LTXAV", LTX20, {"config": json.dumps({"transformer": LTX20})}, (1, 128, 3, 4, 6), 96),  # text after the connectors
    "ltx20_bare": ("LTXAV", LTX20, {"config": json.dumps({"transformer": LTX20})}, (1, 128, 3, 4, 6), 96),  # a file without them
    "ltxv": ("LTXV", {"image_model": "ltxv", **LTXV}, {"config": json.dumps({"transformer": LTXV})}, (1, 128, 3, 4, 4), 40),
    "lumina2": ("Lumina2", LUMINA, {"axes_dim": "8,8,8"}, (1, 16, 8, 6), 40),
    "z_image": ("ZImage", {
        **LUMINA, "dim": 256, "n_kv_heads": 4, "axes_dims": [16, 24, 24], "rope_theta": 256.0, "ffn_dim_multiplier": 8.0 / 3.0,
        "z_image_modulation": True, "time_scale": 1000.0, "pad_tokens_multiple": 32,
    }, {"axes_dim": "16,24,24"}, (1, 16, 8, 6), 40),
    "mochi": ("GenmoMochi", {
        "image_model": "mochi_preview", "depth": 2, "patch_size": 2, "num_heads": 3, "hidden_size_x": 48, "hidden_size_y": 32, "mlp_ratio_x": 256.0,
        "mlp_ratio_y": 4.0, "learn_sigma": False, "in_channels": 12, "qk_norm": True, "qkv_bias": False, "out_bias": True, "attn_drop": 0.0,
        "patch_embed_bias": True, "posenc_preserve_area": True, "timestep_mlp_bias": True, "attend_to_padding": False, "timestep_scale": 1000.0,
        "use_t5": True, "t5_feat_dim": 40, "t5_token_length": 256, "rope_theta": 10000.0,
    }, {}, (1, 12, 3, 8, 6), 40),
    "unet": ("SD15", {  # which has no hand-written graph
        "image_size": 32, "in_channels": 4, "out_channels": 4, "model_channels": 32, "num_res_blocks": [1, 1], "channel_mult": [1, 2],
        "transformer_depth": [1, 1], "transformer_depth_output": [1, 1, 1, 1], "transformer_depth_middle": 1, "context_dim": 64,
        "use_spatial_transformer": True, "use_linear_in_transformer": False, "legacy": False, "adm_in_channels": None,
    }, {}, (1, 4, 16, 16), 64),
}


def known() -> list[str]:
    """Those that this ComfyUI has."""
    return [name for name, (of, *_) in FAMILIES.items() if hasattr(comfy.supported_models, of)]


def weights(wanted: dict, seed: int = 1) -> dict:
    """Random ones at which every part of the model counts: norms near 1, the rest of the spread that keeps values in range."""
    generator = torch.Generator().manual_seed(seed)
    made = {}
    for name, shape in wanted.items():
        drawn = torch.randn(shape, generator=generator)
        fan = drawn[0].numel() if drawn.ndim > 1 else 0
        norm = drawn.ndim == 1 and name.endswith("weight") or name.endswith((".scale", "norm"))
        made[name] = 1 + drawn / 10 if norm else drawn / max(fan, 25) ** 0.5
    return made


def config(family: str):
    of, settings, *_ = FAMILIES[family]
    made = getattr(comfy.supported_models, of)(dict(settings))
    made.set_inference_dtype(torch.float32, None)
    return made


def shapes(state_dict: dict) -> frozenset:
    """Norms have either of two names."""
    return frozenset((k.replace(".scale", ".weight"), tuple(v.shape)) for k, v in state_dict.items())


def detecting(detect):
    """ComfyUI's detection, which knows these models by their shapes."""

    def found(state_dict, *args, **kwargs):
        family = SHAPES.get(shapes(state_dict))
        return config(family) if family else detect(state_dict, *args, **kwargs)

    return found


SHAPES = {}  # of weights, to the family
comfy.model_detection.model_config_from_unet = detecting(comfy.model_detection.model_config_from_unet)


def build(family):
    """Turns off dynamic VRAM, with which a new layer has no weights. An old ComfyUI lacks that module."""
    with mock.patch.object(getattr(comfy, "memory_management", mock.Mock()), "aimdo_enabled", False):
        return config(family).get_model({}, "")


class Model:
    """The MODEL; its file is written first."""

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"family": (known(),)}}

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "load", CATEGORY

    def load(self, family):
        model = build(family)
        made = weights({k: tuple(v.shape) for k, v in model.diffusion_model.state_dict().items()}, SEEDS.get(family, 1))
        model.diffusion_model.load_state_dict(made)
        if family.endswith("_bare"):
            made = {k: t for k, t in made.items() if "_connector." not in k}
        SHAPES[shapes(made)] = family
        path = os.path.join(FOLDER, f"{family}.safetensors")
        if not os.path.exists(path):
            safetensors.torch.save_file(made, path + ".part", FAMILIES[family][2])
            os.replace(path + ".part", path)
        return (comfy.model_patcher.ModelPatcher(
            model, load_device=comfy.model_management.get_torch_device(), offload_device=comfy.model_management.unet_offload_device()),)


class File:
    """Writes a family's file."""

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",)}}

    RETURN_TYPES, FUNCTION, CATEGORY, OUTPUT_NODE = (), "done", CATEGORY, True

    def done(self, model):
        return {"ui": {"text": [type(model.model).__name__]}}


class Text:
    """Random text rows, with what else the family's workflows give, and a latent."""

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"family": (known(),), "seed": ("INT", {"default": 1}), "extra": (["", "reference", "reference index", "reference twice", "image", "guide", "control"],)}}

    RETURN_TYPES, FUNCTION, CATEGORY = ("CONDITIONING", "LATENT"), "make", CATEGORY

    def make(self, family, seed, extra):
        _, settings, _, shape, width = FAMILIES[family]
        generator = torch.Generator().manual_seed(seed)
        around, latent = {}, torch.randn(shape, generator=torch.Generator().manual_seed(100))
        if pooled := settings.get("vec_in_dim") or settings.get("adm_in_channels"):
            around["pooled_output"] = torch.randn((1, pooled), generator=generator)
        if family in ("ltxv", "mochi"):  # whose text is padded
            around["attention_mask"] = torch.tensor([[1, 1, 1, 1, 1, 0, 0]])
        if extra.startswith("reference"):
            around["reference_latents"] = [latent[..., :4, :4].contiguous()]
        if extra == "reference twice":
            around["reference_latents"].append(latent[..., 2:, :2].contiguous())
        if extra == "reference index":
            around["reference_latents_method"] = "index"
        if extra == "image":
            around["concat_latent_image"] = latent.clone()
            around["concat_mask"] = torch.ones((1, 1, *shape[2:]))
            around["concat_mask"][:, :, :1] = 0
            around["clip_vision_output"] = types.SimpleNamespace(penultimate_hidden_states=torch.randn((1, 257, 1280), generator=generator))
        if extra == "control":
            around["vace_frames"], around["vace_mask"] = [latent.repeat(1, 2, 1, 1, 1)], [torch.ones(1, 64, *shape[2:])]
            around["vace_strength"] = [0.7]
        rows, made = torch.randn((1, 7, width), generator=generator), {"samples": latent}
        if settings.get("image_model") == "ltxav":
            made = sounding(latent, extra == "guide", around)
        return [[rows, around]], made


def sounding(video, guide: bool, around: dict) -> dict:
    """A video's latent with its sound's. Its last frame may be a guide of which every second row is no token."""
    from comfy.nested_tensor import NestedTensor  # which ComfyUIs without the model do not have

    sound, (_, _, _, high, wide) = torch.zeros(1, 8, 17, 16), video.shape
    around.update(unprocessed_ltxav_embeds=True, frame_rate=24.0)
    made = {"samples": NestedTensor((video, sound))}
    if guide:
        mask = torch.ones(1, 1, *video.shape[2:])
        mask[:, :, -1], mask[:, :, -1, 1::2] = 0, -1
        made["noise_mask"] = NestedTensor((mask, torch.ones(1, 1, 17, 16)))
        rows, columns = torch.meshgrid(torch.arange(high), torch.arange(wide), indexing="ij")
        starts = torch.stack([torch.zeros_like(rows), 32 * rows, 32 * columns]).reshape(1, 3, -1, 1)
        around["keyframe_idxs"] = torch.cat([starts, starts + torch.tensor([1, 32, 32]).reshape(1, 3, 1, 1)], -1)
        around["guide_attention_entries"] = [{"pre_filter_count": high * wide, "strength": 0.5, "pixel_mask": None, "latent_shape": [1, high, wide]}]
    return made


class Latent:
    """Latents that were sampled together as one, which can be saved."""

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"samples": ("LATENT",)}}

    RETURN_TYPES, FUNCTION, CATEGORY = ("LATENT",), "join", CATEGORY

    def join(self, samples):
        latent = samples["samples"]
        if getattr(latent, "is_nested", False):
            latent = torch.cat([t.reshape(1, 1, 1, -1) for t in latent.unbind()], -1)
        return ({"samples": latent},)


NODES = {"DistorchTestFamily": Model, "DistorchTestFamilyFile": File, "DistorchTestFamilyText": Text, "DistorchTestFamilyLatent": Latent}
