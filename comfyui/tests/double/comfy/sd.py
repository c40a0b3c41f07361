# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: a VAE of one linear layer."""

import enum

import torch

from . import LocalOnly, model_management, model_patcher


class CLIPType(enum.Enum):
    STABLE_DIFFUSION = 1


class VAE:
    def __init__(self, sd):
        dtype = model_management.vae_dtype(None, [torch.bfloat16, torch.float32])
        self.first_stage_model = torch.nn.Linear(*sd["weight"].shape).to(dtype)
        self.first_stage_model.device = device = model_management.get_torch_device()
        self.patcher = model_patcher.ModelPatcher(self.first_stage_model, device, device)
        self.first_stage_model.load_state_dict(sd)

    def decode(self, samples_in):
        return self.first_stage_model(samples_in)

    def encode(self, pixel_samples):
        raise LocalOnly

    def decode_tiled(self, samples):
        raise LocalOnly

    def encode_tiled(self, pixel_samples):
        raise LocalOnly

    def decode_tiled_(self, samples):
        raise LocalOnly

    def encode_tiled_(self, pixel_samples):
        raise LocalOnly

    def clone(self):
        raise LocalOnly


class CLIP:
    def encode_from_tokens(self, tokens):
        raise LocalOnly

    def encode_from_tokens_scheduled(self, tokens):
        raise LocalOnly


def load_clip(ckpt_paths, embedding_directory=None, clip_type=CLIPType.STABLE_DIFFUSION, model_options=None):
    raise LocalOnly


def load_diffusion_model(unet_path, model_options=None):
    raise LocalOnly


def load_checkpoint_guess_config(ckpt_path, output_vae=True, output_clip=True, **kwargs):
    raise LocalOnly


def load_diffusion_model_state_dict(sd, model_options=None):
    raise LocalOnly


def load_state_dict_guess_config(sd, **kwargs):
    raise LocalOnly
