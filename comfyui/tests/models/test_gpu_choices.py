# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Dtypes follow the cluster's GPUs, and the kernels of ComfyUI's own GPU stay out of a recording."""

import sys
import types
import unittest
from unittest import mock

import comfy_kitchen
import torch
from local_backend import LocalBackend

from comfyui.split_model import recording
from comfyui.split_model.recording import dtypes, loading

F16, BF16, F32 = torch.float16, torch.bfloat16, torch.float32
NODES = [
    {
        "name": name,
        "devices": [{"name": "cpu", "kind": "cpu"}, {"name": "cuda:0", "kind": "cuda", "emulated_dtypes": slow}],
    }
    for name, slow in (("rtx40", []), ("rtx20", ["bf16"]), ("gtx16", ["bf16", "f16"]))
]


class DTypes(unittest.TestCase):
    def test_they_follow_the_gpus_that_may_compute(self):
        # The dtypes of SDXL's VAE, WAN's VAE and a model that needs bf16, and the manual cast of a float16 model.
        for wanted, expected in (
            ({}, (BF16, BF16, BF16, None)),
            ({"excludes": ["gtx16"]}, (BF16, F16, BF16, None)),
            ({"allocation": "RTX20/cuda, 1gb; rtx40/cpu,*"}, (F32, F16, BF16, None)),
            ({"allocation": "rtx40/cuda:0,*#gtx16/cuda:0"}, (F32, F32, BF16, F32)),
            ({"allocation": "virtual_vram=2;gtx16/cuda:0"}, (BF16, BF16, BF16, None)),
            ({"allocation": "#rtx40/cpu"}, (F32, F32, F32, None)),
        ):
            gpus = dtypes.find_gpus(NODES, wanted)
            vaes = [dtypes.choose_for_vae(gpus, supported) for supported in ([BF16, F32], [BF16, F16, F32])]
            got = (*vaes, dtypes.choose_for_diffusion(gpus, [BF16, F32], F16), dtypes.choose_manual_cast(gpus, F16))
            self.assertEqual(got, expected, wanted)

    def test_the_files_dtype_is_kept_where_it_is_native(self):
        for nodes, expected in ((NODES, BF16), (NODES[1:], F16), ([], BF16)):
            self.assertEqual(dtypes.choose_for_diffusion(dtypes.find_gpus(nodes, {}), [F16, BF16, F32], BF16), expected)


class Kernels(unittest.TestCase):
    def test_choices_of_newer_comfyui_are_off_while_recording(self):
        comfy = types.ModuleType("newer")
        comfy.attention_pytorch = comfy.optimized_attention = lambda preferred_attention=None: preferred_attention
        comfy.optimized_attention_for_device = lambda: comfy.attention_pytorch
        comfy._fp16_linear_wanted = comfy.malloc_graph_enabled = comfy.make_prefetch_queue = lambda: True
        comfy.optimized_attention_masked, comfy.NVIDIA_MEMORY_CONV_BUG_WORKAROUND = comfy.optimized_attention, False
        modules = dict.fromkeys((loading.ATTENTION, "comfy.ops", "comfy.model_prefetch"), comfy)
        with (
            mock.patch.dict(sys.modules, modules),
            mock.patch("comfyui.comfy_internals.host.provenance.changes_formula", return_value=False),
        ):
            loading._override_kernels()

            def choose():
                found = [
                    f(preferred_attention="int8")
                    for f in (comfy.optimized_attention, comfy.optimized_attention_for_device())
                ]
                return [*found, comfy._fp16_linear_wanted(), comfy.malloc_graph_enabled(), comfy.make_prefetch_queue()]

            self.assertTrue(all(choose()))
            self.assertFalse(any(recording.call(LocalBackend(), choose)))

    def test_a_kernel_of_comfy_kitchen_may_write_into_an_argument(self):
        backend, x, stored = LocalBackend(), torch.arange(1024.0).sin().view(1, 32, 2, 4, 4), torch.arange(32.0).cos()
        (weight,) = backend.weights("file", {"weight": stored}).values()

        def forward(w):
            scaled = x * w.view(-1, 1, 1, 1)
            outs = [torch.empty_like(like, memory_format=torch.channels_last_3d) for like in (scaled, scaled, x)]
            for out in outs:  # the last one is in ComfyUI's memory
                comfy_kitchen.group_norm_silu_pad3d(scaled, w, w, 8, out=out)
            return torch.cat(outs)

        for _ in range(2):
            self.assertTrue(torch.equal(recording.call(backend, forward, weight), forward(stored)))
