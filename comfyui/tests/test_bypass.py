# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later


import json
from unittest import mock

import torch

import case
from comfy.weight_adapter import bypass
from comfyui import wire
from test_lora import QKV, H, LoRAAdapter, pair


class Bypass(case.Connected):
    """A LoRA that ComfyUI would add in each layer's forward is the cluster's, as any other."""

    def blobs(self, patcher):
        self.server.forwards.clear()
        self.sample(patcher, steps=1)
        uses = json.loads(self.server.forwards[0][0].get("loras", "[]"))
        return uses, [wire.unpack(bytearray(self.server.blobs[u["digest"]])) for u in uses]

    def test_done(self):
        up, down = pair(1)
        patcher = bypass.load(self.load(), {QKV: LoRAAdapter(up, down, 4.0, dora=torch.ones(3 * H))}, 0.5)
        uses, files = self.blobs(patcher)
        self.assertEqual([u["strength"] for u in uses], [0.5])
        tensors, metadata = files[0]
        (patch,) = json.loads(metadata["distorch_lora"])
        self.assertEqual((patch["key"], patch["alpha"]), ("double_blocks.0.img_attn.qkv.weight", 4.0))
        torch.testing.assert_close(tensors["0.up"].float(), up.to(torch.bfloat16).float())

    def test_a_hook_may_force_the_forward_of_its_layer(self):
        """ComfyUI's hook sets a flag on its layer, and afterwards assigns the value of the layer's class."""

        class Forcing(bypass.BypassForwardHook):
            flag = "comfy_force_forward"

            def inject(self):
                super().inject()
                setattr(self.module, self.flag, True)

            def eject(self):
                super().eject()
                setattr(self.module, self.flag, False)

        plain = self.load()
        layer = type(plain.model.get_submodule(QKV.removesuffix(".weight")))
        self.enterContext(mock.patch.multiple(layer, comfy_force_forward=False, is_skipped=False, create=True))
        self.enterContext(mock.patch.object(bypass, "BypassForwardHook", Forcing))
        patcher = bypass.load(plain, {QKV: LoRAAdapter(*pair(1))}, 0.5)
        self.assertEqual([u["strength"] for u in self.blobs(patcher)[0]], [0.5])
        self.assertEqual(self.blobs(plain)[0], [])
        Forcing.flag = "is_skipped"
        with self.refused("the injection bypass_lora"):
            self.sample(bypass.load(plain, {QKV: LoRAAdapter(*pair(1))}, 0.5))

    def test_beside_others(self):
        patcher = self.load().clone()
        patcher.add_patches({QKV: LoRAAdapter(*pair(1))}, 0.25)
        both = bypass.load(patcher, {QKV: LoRAAdapter(*pair(2))}, 0.5)
        self.assertEqual([u["strength"] for u in self.blobs(both.clone())[0]], [0.25, 0.5])
        self.assertEqual([u["strength"] for u in self.blobs(patcher)[0]], [0.25])
        both.remove_injections("bypass_lora")
        self.assertEqual([u["strength"] for u in self.blobs(both)[0]], [0.25])

    def test_the_last_one_counts(self):
        """ComfyUI keeps them under one key."""
        patcher = bypass.load(self.load(), {QKV: LoRAAdapter(*pair(1))}, 0.25)
        with self.assertLogs("distorch", "WARNING"):
            patcher = bypass.load(patcher, {QKV: LoRAAdapter(*pair(2))}, 0.5)
        self.assertEqual([u["strength"] for u in self.blobs(patcher)[0]], [0.5])

    def test_refused(self):
        other = LoRAAdapter(*pair(1))
        other.name = "boft"
        with self.refused("cannot apply the patch of double_blocks.0.img_attn.qkv.weight: it is a BOFT"):
            bypass.load(self.load(), {QKV: other}, 0.5)

    def test_attention_preferences(self):
        """They choose a kernel of ComfyUI's, and no part of the picture is theirs."""
        patcher = self.load().clone()
        preference = ("set", (torch.zeros(8, dtype=torch.uint8),))
        with self.assertLogs("distorch", "INFO") as said:
            patcher.add_patches(
                {"diffusion_model.double_blocks.0.comfy_attention.config": preference, QKV: LoRAAdapter(*pair(1))}
            )
        self.assertIn("attention preference of 1 layers", said.output[0])
        self.assertEqual(len(self.blobs(patcher)[0]), 1)
