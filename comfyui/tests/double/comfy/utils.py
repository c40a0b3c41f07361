# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the functions that the node pack replaces."""

import torch

STORAGE_STATE = ("_comfy_tensor_mmap_refs",)


def load_torch_file(ckpt, safe_load=False, device=None, return_metadata=False):
    raise AssertionError(f"{ckpt} was opened as a local file")


def tiled_scale_multidim(samples, function, tile=4, overlap=1, output_device="cpu", pbar=None):
    """Sums a function's results for overlapping strips of the last dimension."""
    output = torch.zeros(samples.shape, device=output_device)
    for start in range(0, samples.shape[-1] - overlap, tile - overlap):
        output[..., start : start + tile] += function(samples[..., start : start + tile]).to(output_device)
        if pbar is not None:
            pbar.update(1)
    return output
