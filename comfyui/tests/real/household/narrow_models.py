# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack with which ComfyUI's own loaders build the narrow models of model_files.py. It replaces no forward.

The VAEs have no upsampling levels, so a decoded image has an eighth of its width and height, and a decoded video also
has one frame for each latent frame. Videos are encoded losslessly, because H.264 would amplify rounding errors.
"""

import comfy.clip_model
import comfy.ldm.modules.diffusionmodules.model as image_vae
import comfy.ldm.wan.vae2_2 as video_vae
import comfy.model_detection
import comfy.sd
import comfy.supported_models
import comfy.text_encoders.llama
import comfy.text_encoders.t5
from comfy_api.latest._input_impl import video_types

NODE_CLASS_MAPPINGS = {}

WIDTH = 32  # This is the least that a group norm allows.
ENCODER = dict(hidden_size=WIDTH, intermediate_size=WIDTH, num_attention_heads=1)
UNET = dict(
    model_channels=WIDTH,
    channel_mult=[1, 1],
    num_res_blocks=[0, 0],
    transformer_depth=[],
    transformer_depth_output=[0, 0],
    transformer_depth_middle=1,
    use_linear_in_transformer=True,
    num_head_channels=WIDTH,
)
SDXL_BASE = dict(UNET, context_dim=2 * WIDTH, adm_in_channels=WIDTH + 6 * 256)
SDXL_REFINER = dict(UNET, context_dim=WIDTH, adm_in_channels=WIDTH + 5 * 256)
KLEIN = dict(num_heads=1, axes_dim=[WIDTH // 4] * 4)
WAN = dict(num_heads=1, text_dim=WIDTH)

_match_model = comfy.model_detection.model_config_from_unet_config
_detect_encoder = comfy.sd.detect_te_model


def match_model(detected, *args, **kwargs):
    """Returns the configuration of the published model that a narrow one stands for, with the narrow sizes."""
    published, narrow = {
        SDXL_BASE["adm_in_channels"]: (comfy.supported_models.SDXL.unet_config, SDXL_BASE),
        SDXL_REFINER["adm_in_channels"]: (comfy.supported_models.SDXLRefiner.unet_config, SDXL_REFINER),
        "flux2": ({}, KLEIN),
        "wan2.1": ({}, WAN),
    }.get(detected.get("image_model") or detected.get("adm_in_channels"), ({}, {}))
    config = _match_model({**detected, **published}, *args, **kwargs)
    if narrow:
        config.unet_config.update(narrow)
    return config


def detect_encoder(tensors):
    if "spiece_model" in tensors:
        return comfy.sd.TEModel.T5_XXL
    return comfy.sd.TEModel.QWEN3_4B if "model.norm.weight" in tensors else _detect_encoder(tensors)


def override_arguments(cls, **narrow):
    original = cls.__init__
    cls.__init__ = lambda self, **kwargs: original(self, **{**kwargs, **narrow})
    # It stands for a ComfyUI with narrow classes. With another pack's constructor, a call would have no key.
    cls.__init__.__code__ = cls.__init__.__code__.replace(co_filename=original.__code__.co_filename)


def override_config(cls, **narrow):
    original = cls.__init__
    cls.__init__ = lambda self, config, *args, **kwargs: original(self, {**config, **narrow}, *args, **kwargs)


comfy.model_detection.model_config_from_unet_config = match_model
comfy.sd.detect_te_model = detect_encoder
video_types.video_encoder_options = lambda *args, **kwargs: {"crf": "0", "preset": "ultrafast"}
for coder in (image_vae.Encoder, image_vae.Decoder):  # ComfyUI's fused path needs several resolutions.
    override_arguments(coder, ch=WIDTH, ch_mult=[1], num_res_blocks=0, fused_norm=False)
override_arguments(video_vae.WanVAE, dim=8, dec_dim=8, dim_mult=[1], num_res_blocks=0)
override_config(comfy.clip_model.CLIPTextModel, **ENCODER, num_hidden_layers=3)
# FLUX.2 klein reads the output of layer 27.
override_config(comfy.text_encoders.llama.Qwen3_4B, **ENCODER, num_key_value_heads=1, num_hidden_layers=28)
override_config(comfy.text_encoders.t5.T5, d_model=WIDTH, d_ff=WIDTH, num_heads=1, num_layers=2, vocab_size=512)
