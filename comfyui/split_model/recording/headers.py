# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The cluster's files as state dicts whose weights have no memory."""

from __future__ import annotations

import base64
import functools
import math
import urllib.parse
from collections.abc import Callable
from typing import Any

import comfy.model_management
import torch

from ... import wire
from ...cluster.client import PATIENCE_SECONDS
from ...cluster.cluster import Cluster, memory_size
from ...cluster.endpoint import downloads
from ...cluster.endpoint.meter import Meter
from ...errors import ClusterError
from .. import recording
from . import blobs, gguf_encoders
from .api import WEIGHT_DTYPES

CHECKPOINT_PREFIX = "model.diffusion_model."
MAX_SMALL_ELEMENTS = 16  # of a tensor that stays in ComfyUI, as in a header
# Agents dequantise. With the last, a newer ComfyUI would choose an attention kernel by its own GPU.
HIDDEN_TENSORS = (".comfy_quant", "scaled_fp8", ".comfy_attention.config")
QUANTISATION_METADATA = "_quantization_metadata"
TOKENISER = "spiece_model"  # a tensor of ComfyUI's files. Agents build it from the metadata of a GGUF file.


class File(str):
    """A file of the cluster. ComfyUI's loaders take it for the path FOLDER/NAME."""

    header: dict[str, Any]
    tensors: dict[str, torch.Tensor] | None = None  # the state dict of a file that this ComfyUI brings
    vision_tower: File | None = None  # the mmproj file of a GGUF text encoder

    @property
    def id(self) -> str:
        return str(self.header["id"])


def get(cluster: Cluster, route: str, **query: str) -> Any:
    """Returns the JSON answer of a route below /v1/files."""
    return cluster.client().get(f"/v1/files{route}?{urllib.parse.urlencode(query)}", 120)


def path(cluster: Cluster, folder: str, name: str, reference: str = "") -> File:
    """Fetches the header of a file in one of ComfyUI's model folders on the cluster.

    A reference, such as an id, selects the file instead. The returned File keeps the name, because some loaders
    infer settings from it.
    """
    file = File(f"{folder}/{name}".replace("\\", "/"))
    file.header = get(cluster, "/header", folder=folder, name=(reference or name).replace("\\", "/"))
    return file


def bring(name: str, tensors: dict[str, torch.Tensor]) -> File:
    """Returns a file of these tensors, whose weights are uploaded at their first use."""
    weights = {k: t for k, t in tensors.items() if t.dtype in WEIGHT_DTYPES and t.numel() > MAX_SMALL_ELEMENTS}
    file = File(name)
    file.header, file.tensors = {"id": "", "name": name}, {**tensors, **blobs.bring(weights)}
    return file


def download_tensors(cluster: Cluster, file: File) -> dict[str, torch.Tensor]:
    """Returns all tensors of a file with their values. It raises ComfyUI's interrupt."""
    entries = file.header["tensors"]
    total = sum(math.prod(e["shape"]) * wire.DTYPES.get(e["dtype"], torch.float32).itemsize for e in entries)
    if total > comfy.model_management.get_free_memory(torch.device("cpu")):
        raise ClusterError(
            f"{file} needs {memory_size(total)} of free RAM in this PC; close other programs", "unsupported"
        )
    tensors = {}
    with Meter(f"downloading {file}", total) as meter:
        for entry in entries:
            if entry.get("data") or math.prod(entry["shape"]) == 0:
                tensors[entry["name"]] = _decode(file, entry, base64.b64decode(entry.get("data") or ""))
            else:
                tensors[entry["name"]] = downloads.read_tensor(cluster.client(), file.id, entry, meter=meter)
    return tensors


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
        stored = self._read_stored(file)
        tensors = gguf_encoders.convert_encoder(file, file.header, stored)
        if gguf_encoders.UMT5_TENSOR in stored and TOKENISER not in stored:
            tensors[TOKENISER] = _download_tokeniser(self._cluster, file)
        if file.vision_tower is not None:
            tensors.update(gguf_encoders.convert_vision_tower(self._read_stored(file.vision_tower)))
        metadata = {k: v for k, v in (file.header.get("metadata") or {}).items() if k != QUANTISATION_METADATA}
        return tensors, metadata or None

    def fetch(self, tensor: Any) -> Any:
        """Returns the values of a weight that read() returned. Quantised weights and all else stay as they are."""
        return self._downloads[id(tensor)][1]() if id(tensor) in self._downloads else tensor

    def _read_stored(self, file: File) -> dict[str, torch.Tensor]:
        entries = [e for e in file.header["tensors"] if not e["name"].endswith(HIDDEN_TENSORS)]
        return {e["name"]: self._tensor(file, e) for e in entries}

    def _tensor(self, file: File, entry: dict[str, Any]) -> torch.Tensor:
        dtype = wire.DTYPES.get(entry["dtype"])
        download = functools.partial(_download, self._cluster, file, entry)
        if dtype is None:
            return _declare_quantised(file, entry, self._quantised_dtype, download)
        if entry.get("data") or math.prod(entry["shape"]) == 0:
            return _decode(file, entry, base64.b64decode(entry.get("data") or ""))
        if dtype not in WEIGHT_DTYPES:
            return download()
        weight = recording.weight(file.id, entry["name"], entry["shape"], dtype, download)
        self._downloads[id(weight)] = weight, download
        return weight


def _declare_quantised(
    file: File, entry: dict[str, Any], dtype: torch.dtype, fetch: Callable[[], torch.Tensor]
) -> torch.Tensor:
    """Returns a quantised weight. It is a view of a vector if the blocks of its format cross its rows.

    ComfyUI-GGUF's converter stores the kernels and narrow matrices of SD 1 and SDXL that way. Agents read only rows of
    whole blocks.
    """
    shape = entry["shape"]
    block = 256 if entry["dtype"].endswith(("_K", "_XS")) else 32
    if file.header.get("format") == "gguf" and shape and shape[-1] % block:
        return recording.weight(file.id, entry["name"], [math.prod(shape)], dtype, fetch).view(shape)
    return recording.weight(file.id, entry["name"], shape, dtype, fetch)


def _download(cluster: Cluster, file: File, entry: dict[str, Any]) -> torch.Tensor:
    return downloads.read_tensor(cluster.client(), file.id, entry)


def _decode(file: File, entry: dict[str, Any], data: bytes | bytearray) -> torch.Tensor:
    dtype, shape = wire.DTYPES[entry["dtype"]], entry["shape"]
    if len(data) != math.prod(shape) * dtype.itemsize:
        raise ClusterError(f"the cluster sent {len(data)} bytes for {entry['name']} {shape} of {file}", "internal")
    if not data:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(bytearray(data), dtype=dtype).reshape(shape)


def _download_tokeniser(cluster: Cluster, file: File) -> torch.Tensor:
    route = "/v1/files/tensor?" + urllib.parse.urlencode({"id": file.id, "name": TOKENISER})
    try:
        data = cluster.client().call("GET", route, timeout=120, patience=PATIENCE_SECONDS)
    except ClusterError as e:
        if e.code != "bad_request":
            raise
        raise ClusterError(
            f"cannot read the tokeniser of {file} ({e}): update distorch on the machines that have the file, "
            "or use its safetensors file",
            "unsupported",
        ) from None
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
