# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The cluster's files as state dicts whose weights have no memory."""

from __future__ import annotations

import base64
import functools
import math
import re
import urllib.parse
from typing import Any, Callable

import torch

from .. import downloads, recording, wire
from ..cluster import Cluster, lacks_route
from ..errors import ClusterError
from . import blobs
from .api import WEIGHT_DTYPES

MAX_SMALL_ELEMENTS = 16  # of a tensor that stays in ComfyUI, as in a header
# Agents dequantise. With the last, a newer ComfyUI would choose an attention kernel by its own GPU.
HIDDEN_TENSORS = (".comfy_quant", "scaled_fp8", ".comfy_attention.config")
QUANTISATION_METADATA = "_quantization_metadata"
OLD_COORDINATOR = "the coordinator is too old for this loader: update distorch on the cluster's machines"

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
# For other architectures, llama.cpp also changes the weights' values or the tokeniser's format.
GGUF_NAMES = {"t5": T5_NAMES, "t5encoder": T5_NAMES, "qwen2": QWEN_NAMES, "qwen3": QWEN_NAMES}
UMT5_TENSOR = "enc.blk.1.attn_rel_b.weight"  # T5 has this bias only in its first block


class File(str):
    """A file of the cluster. ComfyUI's loaders take it for the path FOLDER/NAME."""

    header: dict[str, Any]
    tensors: dict[str, torch.Tensor] | None = None  # the state dict of a file that this ComfyUI brings

    @property
    def id(self) -> str:
        return str(self.header["id"])


def get(cluster: Cluster, route: str, **query: str) -> Any:
    """Returns the JSON answer of a route below /v1/files."""
    try:
        return cluster.client().get(f"/v1/files{route}?{urllib.parse.urlencode(query)}", 120)
    except ClusterError as e:
        if lacks_route(e):
            raise ClusterError(OLD_COORDINATOR, "unsupported") from None
        raise


def path(cluster: Cluster, folder: str, name: str) -> File:
    """Fetches the header of a file in one of ComfyUI's model folders on the cluster."""
    name = name.replace("\\", "/")
    file = File(f"{folder}/{name}")
    file.header = get(cluster, "/header", folder=folder, name=name)
    return file


def bring(name: str, tensors: dict[str, torch.Tensor]) -> File:
    """Returns a file of these tensors, whose weights are uploaded at their first use."""
    weights = {k: t for k, t in tensors.items() if t.dtype in WEIGHT_DTYPES and t.numel() > MAX_SMALL_ELEMENTS}
    file = File(name)
    file.header, file.tensors = {"id": "", "name": name}, {**tensors, **blobs.bring(weights)}
    return file


class Reader:
    """Builds state dicts from headers, and fetches the tensors whose values a loader needs."""

    def __init__(self, cluster: Cluster, quantised_dtype: torch.dtype) -> None:
        self._cluster, self._quantised_dtype = cluster, quantised_dtype
        # By the id() of a declared weight. The entry holds the weight, so that its id is not reused.
        self._downloads: dict[int, tuple[torch.Tensor, Callable[[], torch.Tensor]]] = {}

    def read(self, file: File) -> tuple[dict[str, torch.Tensor], dict[str, str] | None]:
        """Returns a file's state dict and metadata. Agents dequantise, so both describe a plain file."""
        if file.tensors is not None:
            return dict(file.tensors), None
        entries = [e for e in file.header["tensors"] if not e["name"].endswith(HIDDEN_TENSORS)]
        names = _loader_names(file)
        tensors = {_rename(e["name"], names): self._tensor(file, e) for e in entries}
        metadata = {k: v for k, v in (file.header.get("metadata") or {}).items() if k != QUANTISATION_METADATA}
        return tensors, metadata or None

    def fetch(self, tensor: Any) -> Any:
        """Returns the values of a weight that read() returned. Quantised weights and all else stay as they are."""
        return self._downloads[id(tensor)][1]() if id(tensor) in self._downloads else tensor

    def _tensor(self, file: File, entry: dict[str, Any]) -> torch.Tensor:
        dtype = wire.DTYPES.get(entry["dtype"])
        if dtype is None:
            return _declare_quantised(file, entry, self._quantised_dtype)
        if entry.get("data") or math.prod(entry["shape"]) == 0:
            return _decode(file, entry, base64.b64decode(entry.get("data") or ""))
        if dtype not in WEIGHT_DTYPES:
            return _download(self._cluster, file, entry)
        download = functools.partial(_download, self._cluster, file, entry)
        weight = recording.weight(file.id, entry["name"], entry["shape"], dtype, functools.cache(download))
        self._downloads[id(weight)] = weight, download
        return weight


def _declare_quantised(file: File, entry: dict[str, Any], dtype: torch.dtype) -> torch.Tensor:
    """Returns a quantised weight. It is a view of a vector if the blocks of its format cross its rows.

    ComfyUI-GGUF's converter stores the kernels and narrow matrices of SD 1 and SDXL that way. Agents read only rows of
    whole blocks.
    """
    shape = entry["shape"]
    block = 256 if entry["dtype"].endswith(("_K", "_XS")) else 32
    if file.header.get("format") == "gguf" and shape and shape[-1] % block:
        return recording.weight(file.id, entry["name"], [math.prod(shape)], dtype).view(shape)
    return recording.weight(file.id, entry["name"], shape, dtype)


def _download(cluster: Cluster, file: File, entry: dict[str, Any]) -> torch.Tensor:
    return downloads.read_tensor(cluster.client(), file.id, entry)


def _decode(file: File, entry: dict[str, Any], data: bytes | bytearray) -> torch.Tensor:
    dtype, shape = wire.DTYPES[entry["dtype"]], entry["shape"]
    if len(data) != math.prod(shape) * dtype.itemsize:
        raise ClusterError(f"the cluster sent {len(data)} bytes for {entry['name']} {shape} of {file}", "internal")
    if not data:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(bytearray(data), dtype=dtype).reshape(shape)


def _loader_names(file: File) -> dict[str, str]:
    """Returns the table that renames a llama.cpp text encoder's tensors. It is empty for all other files."""
    stored = {e["name"] for e in file.header["tensors"]}
    if file.header.get("format") != "gguf" or "token_embd.weight" not in stored:
        return {}
    architecture = (file.header.get("metadata") or {}).get("general.architecture", "unknown")
    if UMT5_TENSOR in stored:
        architecture = "umt5"
    if architecture not in GGUF_NAMES:
        raise ClusterError(
            f"{file} is a GGUF text encoder of the architecture {architecture}, and the cluster loads only T5, Qwen 2 "
            "and Qwen 3 from GGUF: use its safetensors file, or load it with ComfyUI-GGUF",
            "unsupported",
        )
    return GGUF_NAMES[architecture]


def _rename(name: str, names: dict[str, str]) -> str:
    layer, _, parameter = name.rpartition(".")
    renamed = names.get(re.sub(r"\d+", "N", layer)) if names else None
    if renamed is None:
        return name
    return renamed.replace(".N.", "." + "".join(re.findall(r"\d+", layer)) + ".") + "." + parameter
