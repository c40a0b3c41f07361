# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts the state dicts of llama.cpp's text encoders and vision towers to ComfyUI's layout."""

from __future__ import annotations

import re
from typing import Any

import torch

from ...errors import ClusterError

# llama.cpp's tensor names and Hugging Face's. N stands for a block's number.
T5_NAMES = {
    "token_embd": "shared",
    "enc.output_norm": "encoder.final_layer_norm",
    "enc.blk.N.attn_norm": "encoder.block.N.layer.0.layer_norm",
    "enc.blk.N.attn_rel_b": "encoder.block.N.layer.0.SelfAttention.relative_attention_bias",
    **{f"enc.blk.N.attn_{x}": f"encoder.block.N.layer.0.SelfAttention.{x}" for x in "qkvo"},
    "enc.blk.N.ffn_norm": "encoder.block.N.layer.1.layer_norm",
    "enc.blk.N.ffn_gate": "encoder.block.N.layer.1.DenseReluDense.wi_0",
    "enc.blk.N.ffn_up": "encoder.block.N.layer.1.DenseReluDense.wi_1",
    "enc.blk.N.ffn_down": "encoder.block.N.layer.1.DenseReluDense.wo",
}
QWEN_NAMES = {
    "token_embd": "model.embed_tokens",
    "output_norm": "model.norm",
    "output": "lm_head",
    "blk.N.attn_norm": "model.layers.N.input_layernorm",
    **{f"blk.N.attn_{x}": f"model.layers.N.self_attn.{x}_proj" for x in "qkv"},
    **{f"blk.N.attn_{x}_norm": f"model.layers.N.self_attn.{x}_norm" for x in "qk"},
    "blk.N.attn_output": "model.layers.N.self_attn.o_proj",
    "blk.N.ffn_norm": "model.layers.N.post_attention_layernorm",
    **{f"blk.N.ffn_{x}": f"model.layers.N.mlp.{x}_proj" for x in ("gate", "up", "down")},
}
QWEN_VISION_NAMES = {
    "v.patch_embd": "visual.patch_embed.proj",
    "v.blk.N.ln1": "visual.blocks.N.norm1",
    "v.blk.N.attn_qkv": "visual.blocks.N.attn.qkv",
    "v.blk.N.attn_out": "visual.blocks.N.attn.proj",
    "v.blk.N.ln2": "visual.blocks.N.norm2",
    **{f"v.blk.N.ffn_{x}": f"visual.blocks.N.mlp.{x}_proj" for x in ("gate", "up", "down")},
    "v.post_ln": "visual.merger.ln_q",
    "mm.N": "visual.merger.mlp.N",
}
QWEN_VL = "qwen2vl"
# For other architectures, llama.cpp also changes the weights' values or the tokeniser's format.
NAMES = {"t5": T5_NAMES, "t5encoder": T5_NAMES, "qwen2": QWEN_NAMES, QWEN_VL: QWEN_NAMES, "qwen3": QWEN_NAMES}
UMT5_TENSOR = "enc.blk.1.attn_rel_b.weight"  # T5 has this bias only in its first block
PATCH_KERNEL = "v.patch_embd.weight"  # its first frame; the name of the second ends in .1

Tensors = dict[str, torch.Tensor]


def get_architecture(header: dict[str, Any]) -> str:
    return str((header.get("metadata") or {}).get("general.architecture", "unknown"))


def convert_encoder(name: str, header: dict[str, Any], tensors: Tensors) -> Tensors:
    """Returns a llama.cpp text encoder's tensors under ComfyUI's names, and those of any other file unchanged."""
    if header.get("format") != "gguf" or "token_embd.weight" not in tensors:
        return tensors
    if (architecture := get_architecture(header)) not in NAMES:
        raise ClusterError(
            f"{name} is a GGUF text encoder of the architecture {architecture}, and the cluster loads only T5, UMT5, "
            "Qwen 2, Qwen2.5-VL and Qwen 3 from GGUF: use its safetensors file, or load it with ComfyUI-GGUF",
            "unsupported",
        )
    return {_rename(key, NAMES[architecture]): t for key, t in tensors.items()}


def convert_vision_tower(tensors: Tensors) -> Tensors:
    """Returns the tensors of Qwen2.5-VL's mmproj file under ComfyUI's names. It joins those that llama.cpp splits."""
    joined = dict(tensors)
    if {PATCH_KERNEL, f"{PATCH_KERNEL}.1"} <= tensors.keys():
        joined[PATCH_KERNEL] = torch.stack([tensors[PATCH_KERNEL], joined.pop(f"{PATCH_KERNEL}.1")], dim=2)
    for query in (key for key in tensors if ".attn_q." in key):
        *parts, whole = (query.replace(".attn_q.", f".attn_{x}.") for x in ("q", "k", "v", "qkv"))
        if all(part in joined for part in parts):
            joined[whole] = torch.cat([joined.pop(part) for part in parts])
    return {_rename(key, QWEN_VISION_NAMES): t for key, t in joined.items()}


def _rename(name: str, names: dict[str, str]) -> str:
    layer, _, parameter = name.rpartition(".")
    number = re.search(r"\.\d+", layer)
    block = number.group() if number else ".N"
    renamed = names.get(layer.replace(block, ".N", 1))
    return f"{renamed.replace('.N', block)}.{parameter}" if renamed else name
