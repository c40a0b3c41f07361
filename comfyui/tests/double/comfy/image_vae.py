# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: a VAE with ComfyUI's loops over images and tiles, and the node that decodes with it."""

import torch

from . import model_management, model_patcher, utils


class VAE:
    latent_dim, vae_dtype = 2, torch.float32
    bytes_per_row = 1 << 20

    def __init__(self, module):
        self.first_stage_model, self.pbar = module, None
        self.patcher = model_patcher.ModelPatcher(module, torch.device("cpu"), torch.device("cpu"))

    def clone(self):
        twin = object.__new__(VAE)
        vars(twin).update(vars(self), patcher=self.patcher.clone())
        return twin

    def memory_used_decode(self, shape, dtype):
        return self.bytes_per_row

    def decode(self, samples_in):
        free = self.patcher.get_free_memory(None)
        if getattr(self.first_stage_model, "comfy_decode_estimate_is_reliable", False) and free < self.bytes_per_row:
            return self.decode_tiled_(samples_in)
        rows = max(1, free // self.bytes_per_row)
        try:
            return torch.cat([self.first_stage_model.decode(image) for image in samples_in.split(rows)])
        except model_management.OOM_EXCEPTION:
            pass
        return self.decode_tiled_(samples_in)

    def decode_tiled_(self, samples, tiles=(4, 6)):
        def decode_tile(tile):
            return self.first_stage_model.decode(tile)

        return sum(utils.tiled_scale_multidim(samples, decode_tile, tile, pbar=self.pbar) for tile in tiles)

    def encode(self, pixel_samples):
        return torch.cat([self.first_stage_model.decode(image * 2 - 1) for image in pixel_samples.split(1)])


class VAEDecode:
    FUNCTION = "decode"

    def decode(self, vae, samples):
        return (vae.decode(samples),)
