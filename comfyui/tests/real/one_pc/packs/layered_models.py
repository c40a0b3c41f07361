# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack with which ComfyUI's loaders build a narrow FLUX.2 klein. As a script, it writes its files.

    layered_models.py COMFYUI_DIR MODELS_DIR

Unlike the household's models, most weights exceed 16 KiB, below which ComfyUI bypasses dynamic VRAM. The text encoder
has about two thirds of the model's size, as Z-Image's has. A shallow model is faster to trace.
"""

import importlib
import pathlib
import sys

if __name__ == "__main__":
    CHECKOUT, FOLDER = sys.argv[1:]
    sys.path[:1] = [CHECKOUT, str(pathlib.Path(__file__).parents[2] / "household")]
    sys.argv[1:] = ["--cpu"]
    importlib.import_module("comfy.options").enable_args_parsing()

import comfy.ldm.flux.model
import comfy.ldm.models.autoencoder
import comfy.ldm.modules.diffusionmodules.model as image_vae
import comfy.ops
import comfy.sd
import comfy.sd1_clip
import comfy.text_encoders.llama
import safetensors.torch
import torch

NODE_CLASS_MAPPINGS = {}
WIDTH = 64
VOCABULARY = 1024
ENCODER = dict(
    hidden_size=WIDTH, intermediate_size=256, num_attention_heads=2, num_key_value_heads=2, num_hidden_layers=28
)


def change_arguments(cls, change):
    original = cls.__init__

    def __init__(self, *args, **kwargs):
        args, kwargs = change(args, kwargs)
        original(self, *args, **kwargs)

    # With another pack's constructor, a call would have no key.
    __init__.__code__ = __init__.__code__.replace(co_filename=original.__code__.co_filename)
    cls.__init__ = __init__


def tokenize_briefly(self, text, *args, **kwargs):
    """Returns a few tokens of a small vocabulary, because the real one would be most of the encoder."""
    return [[(code % VOCABULARY, 1.0) for code in text.encode()[-32:].ljust(32)]]


def write_files(folder):
    draw = importlib.import_module("model_files").draw
    plain = dict(dtype=torch.float32, device="cpu", operations=comfy.ops.disable_weight_init)
    torch.manual_seed(1)
    flux = comfy.ldm.flux.model.Flux(
        in_channels=128, out_channels=128, vec_in_dim=None, context_in_dim=3 * WIDTH, hidden_size=128, mlp_ratio=3.0,
        num_heads=1, depth=8, depth_single_blocks=8, axes_dim=[32] * 4, theta=2000, patch_size=1, qkv_bias=False,
        guidance_embed=False, txt_ids_dims=[3], global_modulation=True, mlp_silu_act=True, ops_bias=False, **plain,
    )
    config = dict(
        z_channels=32,
        double_z=True,
        in_channels=3,
        out_ch=3,
        resolution=256,
        attn_resolutions=[],
        batch_norm_latent=True,
    )
    files = {
        "diffusion_models/model": {
            name.replace("_norm.weight", "_norm.scale"): t for name, t in draw(flux, torch.bfloat16).items()
        },
        "text_encoders/encoder": draw(comfy.text_encoders.llama.Qwen3_4B({}, **plain), torch.bfloat16),
        "vae/vae": draw(comfy.ldm.models.autoencoder.AutoencoderKL(ddconfig=config, embed_dim=32), torch.bfloat16),
    }
    deep = files["diffusion_models/model"].items()
    files["diffusion_models/shallow"] = {name: t for name, t in deep if "blocks." not in name or "blocks.0." in name}
    for name, tensors in files.items():
        path = folder / f"{name}.safetensors"
        path.parent.mkdir(parents=True, exist_ok=True)
        safetensors.torch.save_file(tensors, path)


comfy.sd.detect_te_model = lambda tensors: comfy.sd.TEModel.QWEN3_4B
comfy.sd1_clip.SDTokenizer.tokenize_with_weights = tokenize_briefly
change_arguments(
    comfy.text_encoders.llama.Qwen3_4B,
    lambda args, kwargs: (({**args[0], **ENCODER, "vocab_size": VOCABULARY}, *args[1:]), kwargs),
)
CODER = {"ch": 32, "ch_mult": [1], "num_res_blocks": 0, "fused_norm": False}  # The fused path needs more levels.
for coder in (image_vae.Encoder, image_vae.Decoder):
    change_arguments(coder, lambda args, kwargs: (args, {**kwargs, **CODER}))

if __name__ == "__main__":
    write_files(pathlib.Path(FOLDER))
