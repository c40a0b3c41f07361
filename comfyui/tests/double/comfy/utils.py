# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: files, tiles and progress bars."""

import json
import os

import torch

STORAGE_STATE = ("_comfy_tensor_mmap_refs",)
DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
PROGRESS_BAR_ENABLED = True
PROGRESS_BAR_HOOK = None


def load_torch_file(ckpt, safe_load=False, device=None, return_metadata=False):
    assert os.path.isabs(ckpt) and os.path.isfile(ckpt), f"{ckpt} was opened as a local file"
    if not ckpt.lower().endswith((".safetensors", ".sft", ".gguf")):
        tensors = torch.load(ckpt, map_location="cpu", weights_only=True)
        return (tensors, None) if return_metadata else tensors
    with open(ckpt, "rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        data = file.read()
    metadata = header.pop("__metadata__", None)
    tensors = {}
    for name, entry in header.items():
        stored = bytearray(data[slice(*entry["data_offsets"])])
        tensors[name] = torch.frombuffer(stored, dtype=DTYPES[entry["dtype"]]).reshape(entry["shape"])
    return (tensors, metadata) if return_metadata else tensors


def set_progress_bar_enabled(enabled):
    global PROGRESS_BAR_ENABLED
    PROGRESS_BAR_ENABLED = enabled


def set_progress_bar_global_hook(function):
    global PROGRESS_BAR_HOOK
    PROGRESS_BAR_HOOK = function


class ProgressBar:
    def __init__(self, total, node_id=None):
        self.total = total
        self.node_id = node_id

    def update_absolute(self, value, total=None, preview=None):
        if PROGRESS_BAR_HOOK is not None:
            PROGRESS_BAR_HOOK(value, total or self.total, preview, node_id=self.node_id)


def tiled_scale_multidim(samples, function, tile=4, overlap=1, output_device="cpu", pbar=None):
    """Sums a function's results for overlapping strips of the last dimension."""
    output = torch.zeros(samples.shape, device=output_device)
    for start in range(0, samples.shape[-1] - overlap, tile - overlap):
        output[..., start : start + tile] += function(samples[..., start : start + tile]).to(output_device)
        if pbar is not None:
            pbar.update(1)
    return output
