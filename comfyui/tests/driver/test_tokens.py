# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The guess, from a prompt's size and its model's header, whether its forwards can be divided by tokens."""

import pathlib
import struct
import tempfile
import unittest
from unittest import mock

import folder_paths
import prompts
import torch

from comfyui import wire
from comfyui.workers.planning import tokens

TRANSFORMER = "blocks.0.self_attn.q.weight"
UNET = "model.diffusion_model.input_blocks.0.0.weight"


def pack_safetensors(*names):
    return wire.pack({name: torch.ones(1) for name in names})


def pack_gguf(name):
    tensor = struct.pack("<Q", len(name)) + name.encode() + struct.pack("<IQIQ", 1, 1, 0, 0)
    return b"GGUF" + struct.pack("<IQQ", 3, 1, 0) + tensor + bytes(64)


class Guess(unittest.TestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(folder_paths.folder_names_and_paths, diffusion_models=([folder], set())))
        self.file = pathlib.Path(folder, "large.safetensors")

    def guess(self, **size):
        prompt = prompts.unchanged(
            model=prompts.node("UNETLoader", unet_name=self.file.name, weight_dtype="default"),
            latent=prompts.node("VAEEncode", **size),
            sampler=prompts.sampler(latent_image=["latent", 0]),
        )
        return tokens.has_tokens(prompts.plan_of(prompt))

    def test_only_a_readable_file_without_a_unet_has_tokens(self):
        self.assertFalse(self.guess())
        for content, expected in (
            (pack_safetensors(TRANSFORMER), True),
            (pack_safetensors(TRANSFORMER, UNET), False),
            (pack_safetensors("down_blocks.0.resnets.0.conv1.weight"), False),
            (pack_safetensors(TRANSFORMER, "vae.encoder.down_blocks.0.conv.weight"), True),
            (pack_gguf(TRANSFORMER), True),
            (pack_gguf("input_blocks.0.0.weight"), False),
            (b"PK\x03\x04 a pickle file", False),
        ):
            self.file.write_bytes(content)
            self.assertEqual(self.guess(), expected, content[:80])

    def test_a_small_latent_has_too_few_tokens(self):
        self.file.write_bytes(pack_safetensors(TRANSFORMER))
        for side, length, expected in ((512, 1, True), (496, 1, False), (256, 9, False), (256, 13, True)):
            self.assertEqual(self.guess(width=side, height=side, length=length), expected, (side, length))

    def test_one_sampler_with_enough_tokens_suffices(self):
        self.file.write_bytes(pack_safetensors(TRANSFORMER))
        prompt = prompts.unchanged(
            model=prompts.node("UNETLoader", unet_name=self.file.name, weight_dtype="default"),
            small=prompts.node("VAEEncode", width=256, height=256, length=1),
            first=prompts.sampler(latent_image=["small", 0]),
            large=prompts.node("VAEEncode", samples=["first", 0], width=512, height=512),
            sampler=prompts.sampler(latent_image=["large", 0]),
        )
        self.assertTrue(tokens.has_tokens(prompts.plan_of(prompt)))
