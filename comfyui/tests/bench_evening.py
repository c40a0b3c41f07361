# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Writes the model files of `bench evening`, with the published tensor names, shapes and dtypes, and random weights.

usage: bench_evening.py COMFYUI_DIR FOLDER sparse|dense FILE...

A FILE is a key of BUILDERS. With a suffix such as -variant2, it is another model of that architecture.
A sparse file has values only in the first 64 KiB of each tensor.
"""

from __future__ import annotations

import functools
import importlib
import io
import json
import math
import os
import random
import re
import struct
import sys
import time
from pathlib import Path
from typing import Any

from bench_forward import import_comfyui

CHECKOUT, FOLDER, DENSITY, *FILES = sys.argv[1:]
comfy = import_comfyui(CHECKOUT, ["--cpu"])
torch = importlib.import_module("torch")

Tensors = dict[str, Any]  # those on the meta device get random values

F16, BF16, F32, FP8 = torch.float16, torch.bfloat16, torch.float32, torch.float8_e4m3fn
DTYPE_NAMES = {F16: "F16", BF16: "BF16", F32: "F32", FP8: "F8_E4M3", torch.int64: "I64", torch.uint8: "U8"}
EMPTY = dict(dtype=F16, device="meta", operations=comfy.ops.disable_weight_init)
METADATA = "__metadata__"
SPARSE_BYTES = 64 << 10
NOISE_COUNT = 1_000_003
FP8_EXPONENT = 5  # fp8 values have a deviation of 2 to this power


def blank(*shape: int, dtype: Any = F16) -> Any:
    return torch.empty(shape, dtype=dtype, device="meta")


def list_tensors(module: Any, prefix: str = "", dtype: Any = F16) -> Tensors:
    return {prefix + name: blank(*t.shape, dtype=dtype) for name, t in module.state_dict().items()}


def read_config(path: str) -> dict[str, Any]:
    return json.loads(Path(CHECKOUT, "comfy", path).read_text(encoding="utf-8"))


def to_bytes(tensor: Any) -> bytes:
    return tensor.reshape(-1).view(torch.uint8).numpy().tobytes() if tensor.numel() else b""


@functools.cache
def draw_noise(dtype: Any, mean: float, exponent: int) -> memoryview:
    noise = torch.randn(NOISE_COUNT, generator=torch.Generator().manual_seed(0))
    return memoryview(to_bytes((noise * 2.0**exponent + mean).to(dtype)))


def choose_noise(name: str, t: Any) -> memoryview:
    """Returns random values whose scale keeps the activations near 1."""
    if t.dtype == FP8:
        return draw_noise(FP8, 0, FP8_EXPONENT)
    if name.endswith(("gamma", "running_var")) or t.ndim == 1 and name.endswith(("weight", "scale")):
        return draw_noise(t.dtype, 1, -5)
    if t.ndim < 2 or "lora" in name:
        return draw_noise(t.dtype, 0, -6)
    return draw_noise(t.dtype, 0, math.floor(-math.log2(math.prod(t.shape[1:])) / 2))


def save(path: Path, tensors: Tensors, is_sparse: bool) -> None:
    """Writes a safetensors file from random slices of the noise, which is much faster than drawing each weight."""
    header, size, rng = {METADATA: tensors.pop(METADATA, {"format": "pt"})}, 0, random.Random(path.name)
    ordered = sorted(tensors.items(), key=lambda item: (-item[1].itemsize, item[0]))
    for name, t in ordered:
        header[name] = {"dtype": DTYPE_NAMES[t.dtype], "shape": list(t.shape), "data_offsets": [size, size + t.nbytes]}
        size += t.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        for name, t in ordered:
            if not t.is_meta:
                file.write(to_bytes(t))
                continue
            end, left = file.tell() + t.nbytes, min(t.nbytes, SPARSE_BYTES) if is_sparse else t.nbytes
            while left:
                left -= file.write(choose_noise(name, t)[rng.randrange(NOISE_COUNT // 2) * t.itemsize :][:left])
            file.seek(end)
        file.truncate()
    os.utime(path, (time.time() - 3600,) * 2)  # agents take a new file with holes for an unfinished download


def save_gguf(path: Path, tensors: Tensors) -> None:
    """Writes a FLUX model with its matrices in Q8_0. All values are holes. It needs the library of ComfyUI-GGUF."""
    gguf = importlib.import_module("gguf")
    path.parent.mkdir(parents=True, exist_ok=True)
    writer = gguf.GGUFWriter(path, "flux")
    size = 0
    for name, t in tensors.items():
        kind = gguf.GGMLQuantizationType.Q8_0 if t.ndim == 2 else gguf.GGMLQuantizationType.F32
        byte_shape = gguf.quant_shape_to_byte_shape(t.shape, kind)
        writer.add_tensor_info(name, byte_shape, importlib.import_module("numpy").uint8, math.prod(byte_shape), kind)
        size += writer.ggml_pad(math.prod(byte_shape), writer.data_alignment)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    writer.close()
    os.truncate(path, writer.ggml_pad(path.stat().st_size, writer.data_alignment) + size)
    os.utime(path, (time.time() - 3600,) * 2)


def quantise(tensors: Tensors, pattern: str, scale_name: str) -> list[str]:
    """Replaces the matching matrices with scaled fp8, and returns the names of their layers."""
    layers = [name.removesuffix(".weight") for name, t in tensors.items() if t.ndim == 2 and re.search(pattern, name)]
    for layer in layers:
        t = tensors[layer + ".weight"] = blank(*tensors[layer + ".weight"].shape, dtype=FP8)
        tensors[f"{layer}.{scale_name}"] = torch.tensor(t.shape[1] ** -0.5 / 2 ** (FP8_EXPONENT + 1))
    return layers


def to_scaled_fp8(tensors: Tensors, pattern: str) -> Tensors:
    quantise(tensors, pattern, "scale_weight")
    return {**tensors, "scaled_fp8": torch.empty(0, dtype=FP8)}


def build_lora(tensors: Tensors, pattern: str, prefix: str, rank: int = 32, dtype: Any = F16) -> Tensors:
    """Returns a LoRA for the matching matrices. The prefix ends with the separator of its names."""
    lora = {}
    for name, t in tensors.items():
        if t.ndim == 2 and re.search(pattern, name):
            layer = prefix + name.removesuffix(".weight").replace(".", prefix[-1])
            lora[layer + ".lora_down.weight"] = blank(rank, t.shape[1], dtype=dtype)
            lora[layer + ".lora_up.weight"] = blank(t.shape[0], rank, dtype=dtype)
            lora[layer + ".alpha"] = torch.tensor(rank / 2, dtype=dtype)
    return lora


def build_image_vae(channels: int, dtype: Any, prefix: str = "", **more: Any) -> Tensors:
    settings = dict(
        ch=128, ch_mult=[1, 2, 4, 4], z_channels=channels, double_z=True, in_channels=3, out_ch=3, num_res_blocks=2,
        resolution=256, attn_resolutions=[], **more,
    )  # fmt: skip
    with torch.device("meta"):
        vae = comfy.ldm.models.autoencoder.AutoencoderKL(ddconfig=settings, embed_dim=channels)
    return list_tensors(vae, prefix, dtype)


def build_flux_vae() -> Tensors:
    return {name: t for name, t in build_image_vae(16, F32).items() if "quant_conv" not in name}


def build_flux2_vae() -> Tensors:
    return {**build_image_vae(32, F32, batch_norm_latent=True), "bn.num_batches_tracked": torch.tensor(1)}


def build_clip(config: str, prefix: str = "") -> Tensors:
    return list_tensors(comfy.clip_model.CLIPTextModel(read_config(config), **EMPTY).text_model, prefix + "text_model.")


def build_open_clip(prefix: str) -> Tensors:
    """Returns CLIP-G with the names of OpenCLIP, which SDXL's checkpoint uses."""
    width = 1280
    shapes = {
        "token_embedding.weight": (49408, width), "positional_embedding": (77, width),
        "text_projection": (width, width), "logit_scale": (), "ln_final.weight": (width,), "ln_final.bias": (width,),
    }  # fmt: skip
    layers = {
        "attn.in_proj_": (3 * width, width), "attn.out_proj.": (width, width), "mlp.c_fc.": (4 * width, width),
        "mlp.c_proj.": (width, 4 * width), "ln_1.": (width,), "ln_2.": (width,),
    }  # fmt: skip
    for block in range(32):
        for name, shape in layers.items():
            shapes[f"transformer.resblocks.{block}.{name}weight"] = shape
            shapes[f"transformer.resblocks.{block}.{name}bias"] = shape[:1]
    return {prefix + name: blank(*shape) for name, shape in shapes.items()}


def build_sdxl_unet(prefix: str = "") -> Tensors:
    unet = comfy.ldm.modules.diffusionmodules.openaimodel.UNetModel(
        image_size=32, in_channels=4, model_channels=320, out_channels=4, num_res_blocks=[2, 2, 2],
        channel_mult=[1, 2, 4], transformer_depth=[0, 0, 2, 2, 10, 10],
        transformer_depth_output=[0, 0, 0, 2, 2, 2, 10, 10, 10], transformer_depth_middle=10, context_dim=2048,
        num_head_channels=64, num_classes="sequential", adm_in_channels=2816, use_spatial_transformer=True,
        use_linear_in_transformer=True, legacy=False, **EMPTY,
    )  # fmt: skip
    return list_tensors(unet, prefix)


def build_sdxl() -> Tensors:
    return {
        **build_sdxl_unet("model.diffusion_model."),
        **build_image_vae(4, F16, "first_stage_model."),
        **build_clip("sd1_clip_config.json", "conditioner.embedders.0.transformer."),
        **build_open_clip("conditioner.embedders.1.model."),
    }


def build_sdxl_lora() -> Tensors:
    return {
        **build_lora(build_sdxl_unet(), "transformer_blocks|proj_in|proj_out", "lora_unet_"),
        **build_lora(build_clip("sd1_clip_config.json"), "encoder", "lora_te1_"),
        **build_lora(build_clip("clip_config_bigg.json"), "encoder", "lora_te2_"),
    }


def build_clip_vision() -> Tensors:
    return list_tensors(comfy.clip_model.CLIPVisionModelProjection(read_config("clip_vision_config_h.json"), **EMPTY))


def build_ipadapter() -> Tensors:
    """Returns the projection of SDXL's IPAdapter, with only one of its 70 layers. The simulated UNet calls none."""
    shapes = {
        "image_proj.proj.weight": (8192, 1024), "image_proj.proj.bias": (8192,),
        "image_proj.norm.weight": (2048,), "image_proj.norm.bias": (2048,),
        "ip_adapter.1.to_k_ip.weight": (640, 2048), "ip_adapter.1.to_v_ip.weight": (640, 2048),
    }  # fmt: skip
    return {name: blank(*shape) for name, shape in shapes.items()}


def list_klein_tensors() -> Tensors:
    model = comfy.ldm.flux.model.Flux(
        in_channels=128, out_channels=128, vec_in_dim=None, context_in_dim=7680, hidden_size=3072, mlp_ratio=3.0,
        num_heads=24, depth=5, depth_single_blocks=20, axes_dim=[32] * 4, theta=2000, patch_size=1, qkv_bias=False,
        guidance_embed=False, txt_ids_dims=[3], global_modulation=True, mlp_silu_act=True, ops_bias=False, **EMPTY,
    )  # fmt: skip
    return {name.replace("_norm.weight", "_norm.scale"): t for name, t in list_tensors(model, dtype=BF16).items()}


def build_klein() -> Tensors:
    tensors = list_klein_tensors()
    layers = quantise(tensors, "_blocks", "weight_scale")
    tensors.update({layer + ".input_scale": torch.tensor(0.1) for layer in layers})
    formats = {"format_version": "1.0", "layers": {layer: {"format": "float8_e4m3fn"} for layer in layers}}
    return {**tensors, METADATA: {"_quantization_metadata": json.dumps(formats)}}


def build_flux() -> Tensors:
    model = comfy.ldm.flux.model.Flux(
        in_channels=16, out_channels=16, vec_in_dim=768, context_in_dim=4096, hidden_size=3072, mlp_ratio=4.0,
        num_heads=24, depth=19, depth_single_blocks=38, axes_dim=[16, 56, 56], theta=10000, patch_size=2, qkv_bias=True,
        guidance_embed=True, txt_ids_dims=[], **EMPTY,
    )  # fmt: skip
    tensors = {name.replace("_norm.weight", "_norm.scale"): t for name, t in list_tensors(model, dtype=BF16).items()}
    return to_scaled_fp8(tensors, "_blocks")


def build_t5() -> Tensors:
    model = comfy.text_encoders.t5.T5(read_config("text_encoders/t5_config_xxl.json"), **EMPTY)
    return to_scaled_fp8(list_tensors(model), r"Attention\.[qkvo]\.|Dense")


def list_qwen_image_tensors() -> Tensors:
    return list_tensors(comfy.ldm.qwen_image.model.QwenImageTransformer2DModel(**EMPTY), dtype=BF16)


def build_qwen_image_lora() -> Tensors:
    return build_lora(list_qwen_image_tensors(), r"^transformer_blocks.*(attn|mlp)", "diffusion_model.", rank=64)


def build_qwen_vl() -> Tensors:
    model = comfy.text_encoders.llama.Qwen25_7BVLI({}, **EMPTY)
    return to_scaled_fp8(list_tensors(model, dtype=BF16), r"^model\.layers|^visual\.blocks")


def build_qwen() -> Tensors:
    return list_tensors(comfy.text_encoders.llama.Qwen3_4B({}, **EMPTY), dtype=BF16)


def build_z_image() -> Tensors:
    model = comfy.ldm.lumina.model.NextDiT(
        patch_size=2, in_channels=16, dim=3840, cap_feat_dim=2560, n_layers=30, n_heads=30, n_kv_heads=30, qk_norm=True,
        axes_dims=[32, 48, 48], axes_lens=[1536, 512, 512], ffn_dim_multiplier=8 / 3, z_image_modulation=True,
        pad_tokens_multiple=32, **EMPTY,
    )  # fmt: skip
    return list_tensors(model, dtype=BF16)


def list_wan_tensors() -> Tensors:
    return list_tensors(comfy.ldm.wan.model.WanModel(dim=5120, ffn_dim=13824, num_heads=40, num_layers=40, **EMPTY))


def build_wan() -> Tensors:
    return to_scaled_fp8(list_wan_tensors(), r"\.weight$")


def build_wan_lora() -> Tensors:
    return build_lora(list_wan_tensors(), "^blocks", "diffusion_model.", rank=64, dtype=F32)


def build_wan_vae() -> Tensors:
    with torch.device("meta"):
        vae = comfy.ldm.wan.vae.WanVAE(dim=96, z_dim=16, temperal_downsample=[False, True, True])
    return list_tensors(vae, dtype=BF16)


def build_tokeniser() -> Any:
    """Returns the tokeniser that a text encoder's file contains. This one has a token for each letter."""
    tokeniser = io.BytesIO()
    importlib.import_module("sentencepiece").SentencePieceTrainer.train(
        sentence_iterator=iter(["the quick brown fox jumps over a lazy dog 0123456789"]), model_writer=tokeniser,
        model_type="char", pad_id=0, eos_id=1, bos_id=2, unk_id=3, minloglevel=2,
    )  # fmt: skip
    return torch.frombuffer(bytearray(tokeniser.getvalue()), dtype=torch.uint8)


def build_umt5() -> Tensors:
    model = comfy.text_encoders.t5.T5(read_config("text_encoders/umt5_config_xxl.json"), **EMPTY)
    tensors = to_scaled_fp8(list_tensors(model), r"Attention\.[qkvo]\.|Dense")
    return {**tensors, "spiece_model": build_tokeniser()}


def build_gemma() -> Tensors:
    """Returns Gemma 3 12B with fp8 in its attention and nvfp4 in its MLPs."""
    tensors = list_tensors(comfy.text_encoders.llama.Gemma3_12B({}, **EMPTY), dtype=BF16)
    formats = {
        layer: {"format": "float8_e4m3fn"} for layer in quantise(tensors, r"^model\.layers.*attn", "weight_scale")
    }
    for name in [name for name in tensors if re.search(r"^model\.layers.*mlp", name)]:
        rows, columns = tensors[name].shape
        tensors[name] = blank(rows, columns // 2, dtype=torch.uint8)
        tensors[name + "_scale"], tensors[name + "_scale_2"] = blank(rows, columns // 16, dtype=FP8), torch.tensor(1e-4)
        formats[name.removesuffix(".weight")] = {"format": "nvfp4"}
    metadata = {"_quantization_metadata": json.dumps({"format_version": "1.0", "layers": formats})}
    return {**tensors, "spiece_model": build_tokeniser(), METADATA: metadata}


def build_ltx(blocks: int) -> Tensors:
    """Returns LTX-2's checkpoint with that many of its 48 blocks.

    Both VAEs have the default sizes of ComfyUI's classes.
    """
    ltx = comfy.ldm.lightricks
    transformer = dict(
        num_layers=blocks, rope_type="split", frequencies_precision="float64", causal_temporal_positioning=True,
        use_middle_indices_grid=True, av_ca_timestep_scale_multiplier=1000.0,
    )  # fmt: skip
    tensors = list_tensors(ltx.av_model.LTXAVModel(**transformer, **EMPTY), "model.diffusion_model.", BF16)
    layers = quantise(tensors, r"\.transformer_blocks\..*\.weight$", "weight_scale")
    with torch.device("meta"):
        video = ltx.vae.causal_video_autoencoder.VideoVAE(version=2)
        audio = ltx.vae.causal_audio_autoencoder.CausalAudioAutoencoder()
        vocoder = ltx.vocoders.vocoder.Vocoder()
    config = dict(transformer=transformer, audio_vae=audio.get_default_config(), vocoder=vocoder.get_default_config())
    formats = {"format_version": "1.0", "layers": {layer: {"format": "float8_e4m3fn"} for layer in layers}}
    return {
        **tensors,
        **list_tensors(video, "vae.", BF16),
        **list_tensors(audio, "audio_vae.", BF16),
        **list_tensors(vocoder, "vocoder.", BF16),
        "text_embedding_projection.aggregate_embed.weight": blank(3840, 3840 * 49, dtype=BF16),
        METADATA: {"config": json.dumps(config), "_quantization_metadata": json.dumps(formats)},
    }


def build_ltx_upscaler() -> Tensors:
    config = dict(in_channels=128, mid_channels=1024, num_blocks_per_stage=4, dims=3, rational_resampler=True)
    with torch.device("meta"):
        upscaler = importlib.import_module("comfy.ldm.lightricks.latent_upsampler").LatentUpsampler
        model = upscaler.from_config(config, comfy.ops.disable_weight_init)
    return {**list_tensors(model, dtype=BF16), METADATA: {"config": json.dumps(config)}}


BUILDERS = {
    "checkpoints/ltx-2-12-blocks-fp8": lambda: build_ltx(12),
    "checkpoints/ltx-2-19b-fp8": lambda: build_ltx(48),
    "checkpoints/sd_xl_base_1.0": build_sdxl,
    "clip_vision/clip_vit_h": build_clip_vision,
    "diffusion_models/flux-2-klein-4b-Q8_0": list_klein_tensors,
    "diffusion_models/flux-2-klein-4b-fp8": build_klein,
    "diffusion_models/flux1-dev-fp8": build_flux,
    "diffusion_models/qwen_image_fp8": lambda: to_scaled_fp8(list_qwen_image_tensors(), "^transformer_blocks"),
    "diffusion_models/wan2.1_t2v_14B_distilled_fp8_scaled": build_wan,
    "diffusion_models/wan2.2_t2v_high_noise_14B_fp8_scaled": build_wan,
    "diffusion_models/wan2.2_t2v_low_noise_14B_fp8_scaled": build_wan,
    "diffusion_models/z_image_turbo_bf16": build_z_image,
    "ipadapter/ip-adapter_sdxl_vit-h": build_ipadapter,
    "latent_upscale_models/ltx-2-spatial-upscaler-x2": build_ltx_upscaler,
    "loras/qwen_image_lightning_8steps": build_qwen_image_lora,
    "loras/sdxl_style": build_sdxl_lora,
    "loras/wan2.2_t2v_4steps_high_noise": build_wan_lora,
    "loras/wan2.2_t2v_4steps_low_noise": build_wan_lora,
    "text_encoders/clip_l": lambda: build_clip("sd1_clip_config.json"),
    "text_encoders/gemma_3_12B_it_fp4_mixed": build_gemma,
    "text_encoders/qwen_2.5_vl_7b_fp8_scaled": build_qwen_vl,
    "text_encoders/qwen_3_4b": build_qwen,
    "text_encoders/t5xxl_fp8_e4m3fn_scaled": build_t5,
    "text_encoders/umt5_xxl_fp8_e4m3fn_scaled": build_umt5,
    "vae/ae": build_flux_vae,
    "vae/flux2-vae": build_flux2_vae,
    "vae/wan_2.1_vae": build_wan_vae,
}

if __name__ == "__main__":
    for wanted in FILES:
        built = BUILDERS[wanted.partition("-variant")[0]]()
        if "-Q8_0" in wanted:
            save_gguf(Path(FOLDER, wanted + ".gguf"), built)
        else:
            save(Path(FOLDER, wanted + ".safetensors"), built, DENSITY == "sparse")
