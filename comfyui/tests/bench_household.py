# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Writes the random model files of `bench household`. ComfyUI's own loaders accept all of them.

usage: bench_household.py COMFYUI_DIR FOLDER CONTROLNETS

FOLDER gets the subfolders models and input, as in ComfyUI. CONTROLNETS is the number of different ControlNets.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path

from bench_forward import import_comfyui

TEXT_WIDTH = 768  # of CLIP-L, which encodes the text for all three diffusion models
FLUX = dict(
    in_channels=16, out_channels=16, vec_in_dim=TEXT_WIDTH, context_in_dim=TEXT_WIDTH, hidden_size=768, num_heads=6,
    depth=2, depth_single_blocks=3, axes_dim=[16, 56, 56], mlp_ratio=4.0, theta=10000, patch_size=2, qkv_bias=True,
    guidance_embed=True, txt_ids_dims=[],
)  # fmt: skip
UNET = dict(
    image_size=32, in_channels=4, out_channels=4, model_channels=320, num_res_blocks=[1, 1], channel_mult=[1, 1],
    transformer_depth=[1, 1], transformer_depth_output=[1, 1, 1, 1], transformer_depth_middle=1, num_heads=8,
    context_dim=TEXT_WIDTH, use_spatial_transformer=True, use_linear_in_transformer=False, legacy=False,
)  # fmt: skip
WAN = dict(dim=768, ffn_dim=3072, num_heads=6, num_layers=6, text_dim=TEXT_WIDTH)
LORA_RANK = 16
TILED_CELLS = 56  # ComfyUI's three passes cover this latent with 16 tiles of 256 pixels


def main():
    checkout, folder, controlnets = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
    comfy = import_comfyui(checkout, ["--cpu"])
    torch = importlib.import_module("torch")
    importlib.import_module("comfy.cldm.cldm")
    generator = torch.Generator().manual_seed(1)
    empty = dict(device="meta", dtype=torch.float32, operations=comfy.ops.disable_weight_init)

    def draw(name, shape):
        """Returns weights that keep activations in range."""
        if name.endswith(("vae_scale", "vae_shift")):
            return torch.tensor(float(name.endswith("scale")))
        drawn = torch.randn(shape, generator=generator)
        is_norm = len(shape) == 1 and name.endswith(("weight", "scale"))
        return 1 + drawn / 10 if is_norm else drawn / max(shape[1:].numel(), 25) ** 0.5

    def save(path, tensors, metadata=None):
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        comfy.utils.save_torch_file(tensors, str(folder / path), metadata)

    def write(name, module, dtype=torch.float32, metadata=None):
        tensors = {key: draw(key, t.shape).to(dtype) for key, t in module.state_dict().items()}
        save(f"models/{name}.safetensors", tensors, metadata)

    clip = json.loads(Path(checkout, "comfy", "sd1_clip_config.json").read_text(encoding="utf-8"))
    write("text_encoders/clip_l", comfy.clip_model.CLIPTextModel(clip, **empty), torch.float16)
    flux = comfy.ldm.flux.model.Flux(**FLUX, **empty)
    write("diffusion_models/flux", flux)
    wan_settings = {"config": json.dumps({"transformer": {"text_dim": TEXT_WIDTH}})}
    write("diffusion_models/wan", comfy.ldm.wan.model.WanModel(**WAN, **empty), metadata=wan_settings)
    unet = comfy.ldm.modules.diffusionmodules.openaimodel.UNetModel(**UNET, **empty)
    write("diffusion_models/unet", unet)
    for name, channels in (("flux", 16), ("unet", 4)):
        write(f"vae/{name}_vae", comfy.taesd.taesd.TAESD(latent_channels=channels))
    control = comfy.cldm.cldm.ControlNet(
        **{k: v for k, v in UNET.items() if k != "out_channels"}, hint_channels=3, **empty
    )
    for index in range(controlnets):
        write(f"controlnet/control_{index}", control, torch.float16)

    for model, module, blocks in (("unet", unet, ".transformer_blocks."), ("flux", flux, "_blocks.")):
        lora = {}
        for name, weight in module.state_dict().items():
            if blocks in name and weight.ndim == 2:
                for side, shape in (("up", (weight.shape[0], LORA_RANK)), ("down", (LORA_RANK, weight.shape[1]))):
                    lora[f"diffusion_model.{name.removesuffix('weight')}lora_{side}.weight"] = (
                        draw(name, torch.Size(shape)) / 4
                    )
        save(f"models/loras/{model}_style.safetensors", lora)
    latent = torch.randn((1, 16, TILED_CELLS, TILED_CELLS), generator=generator)
    save("input/tiles.latent", {"latent_tensor": latent, "latent_format_version_0": torch.tensor([])})


if __name__ == "__main__":
    main()
