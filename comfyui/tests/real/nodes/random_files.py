# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Files that ComfyUI's own loaders seem to have: small random text encoders and a VAE.

Real ones have gigabytes, and their classes no small form.
"""

import hashlib

import nodes
import torch

PREFIX = "random_"
ENCODERS = {PREFIX + "qwen_2.5_vl.safetensors": 40, PREFIX + "umt5.safetensors": 64}  # with the small models' text widths
VAES = [PREFIX + "qwen_image.safetensors"]


class Encoder:
    """Each word is a random row of its own."""

    def __init__(self, name):
        self.width = ENCODERS[name]

    def tokenize(self, text, **_):
        return text.split() or [""]

    def encode_from_tokens_scheduled(self, tokens, **_):
        rows = []
        for word in tokens:
            seed = int.from_bytes(hashlib.sha256(word.encode()).digest()[:6], "little")
            rows.append(torch.randn(self.width, generator=torch.Generator().manual_seed(seed)))
        return [[torch.stack(rows)[None], {}]]


class VAE:
    """Three random colours of the latent's channels, 8 pixels a cell."""

    def encode(self, image):
        cells = image[:, ::8, ::8] @ torch.randn(3, 16, generator=torch.Generator().manual_seed(1))
        return cells.movedim(-1, 0)[None]

    def decode(self, latent):
        flat = latent.movedim(2, 1).flatten(0, 1) if latent.ndim == 5 else latent
        colours = torch.randn(3, latent.shape[1], generator=torch.Generator().manual_seed(1)) / latent.shape[1] ** 0.5
        x = torch.einsum("kc,bchw->bkhw", colours, flat.float().cpu()).sigmoid()
        return x.repeat_interleave(8, -1).repeat_interleave(8, -2).movedim(1, -1)


def also(loader: type, key: str, names: list, method: str, made) -> type:
    """The loader with more files, which it makes."""
    load = getattr(loader, method)

    class Loader(loader):
        @classmethod
        def INPUT_TYPES(cls):
            inputs = super().INPUT_TYPES()
            files, *rest = inputs["required"][key]
            inputs["required"][key] = ([*files, *names], *rest)
            return inputs

        def made(self, **inputs):
            return (made(inputs[key]),) if inputs[key].startswith(PREFIX) else load(self, **inputs)

    Loader.FUNCTION = "made"
    Loader.made.DISTORCH_KEEPS_RESULT = True  # for real files, which are the only ones that another PC can load
    return Loader


def install():
    classes = nodes.NODE_CLASS_MAPPINGS
    classes["CLIPLoader"] = also(classes["CLIPLoader"], "clip_name", ENCODERS, "load_clip", Encoder)
    classes["VAELoader"] = also(classes["VAELoader"], "vae_name", VAES, "load_vae", lambda _: VAE())
