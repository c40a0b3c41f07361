# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the calls that the sampler ar_video makes on a causal WAN, with FLUX's BaseModel around it."""

import json

import torch

from . import model_base, model_detection


class CausalModel(model_base.DiffusionModel):
    def init_kv_caches(self, batch_size, max_seq_len, device, dtype):
        return [{"kv": torch.zeros(batch_size, max_seq_len, 1 << 18, device=device, dtype=dtype), "end": 0}]

    def init_crossattn_caches(self, batch_size, device, dtype):
        return [{}]

    def forward(self, x, timestep, context, **others):
        return x * self.img_in.weight.mean()


class Config(model_detection.Config):
    def __init__(self, state_dict, prefix, metadata=None):
        super().__init__({"patch_size": 2, "in_channels": 16, "hidden_size": 64})
        self.is_causal = bool(metadata) and json.loads(metadata["config"])["transformer"]["causal_ar"]

    def get_model(self, *args, **kwargs):
        model = super().get_model(*args, **kwargs)
        if self.is_causal:
            model.diffusion_model.__class__ = CausalModel
        return model


def sample_ar_video(model, x, sigmas, extra_args, callback, disable, num_frame_per_block=1):
    network, options = model.inner_model.inner_model.diffusion_model, extra_args["model_options"]["transformer_options"]
    tokens = x.shape[3] * x.shape[4] // 4
    caches, done = network.init_kv_caches(len(x), x.shape[2] * tokens, x.device, x.dtype), x[:, :, :0]
    network.init_crossattn_caches(len(x), x.device, x.dtype)

    def call(chunk, sigma):
        options["ar_state"] = {"start_frame": done.shape[2], "kv_caches": caches}
        return model(chunk, torch.full([len(x)], float(sigma)), **extra_args)

    if "ar_config" in options:
        call(options["ar_config"]["initial_latent"], 0)
        done = options["ar_config"]["initial_latent"]
    for noise in x[:, :, done.shape[2] :].split(num_frame_per_block, 2):
        clean = noise
        for i, sigma in enumerate(sigmas[:-1]):
            clean = call(clean.lerp(noise, sigma), sigma)
            callback({"i": i, "denoised": clean})
            for cache in caches:
                cache["end"] -= noise.shape[2] * tokens
        call(clean, 0)
        done = torch.cat([done, clean], 2)
    return done
