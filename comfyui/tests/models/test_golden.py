# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Qwen-Image 2.1 through the pack and a real cluster, against a forward recorded from ComfyUI's class."""

from __future__ import annotations

import json
import os
import pathlib
import shutil
import unittest
from unittest import mock

import test_cluster
import torch

from comfyui import wire
from comfyui.cluster import cluster
from comfyui.split_model import remote

CASE = pathlib.Path(test_cluster.ROOT) / "model/arch/testdata/golden/qwen_image21/edit_slots"


class Owner:
    """Stands for the BaseModel, of which a forward reads only this attribute."""

    current_patcher = None


class QwenImage21(unittest.TestCase):
    def test_an_edit_with_references_among_the_text(self) -> None:
        processes = test_cluster.Cluster()
        self.addCleanup(processes.close)
        shutil.copy(CASE / "model.safetensors", os.path.join(processes.models, "qwen21.safetensors"))
        recorded, _ = wire.unpack(bytearray((CASE / "io.safetensors").read_bytes()))
        tolerance = json.loads((CASE / "case.json").read_text(encoding="utf-8"))["tolerance"]["out"]
        with mock.patch.dict(os.environ, DISTORCH_CONNECTION=processes.line):
            connected, owner = cluster.Cluster(), Owner()
            self.addCleanup(connected.client().close)
            info = connected.model("qwen21.safetensors")
            target = cluster.Target(connected, "qwen21", info, {"dtype": "f32"})
            model = remote.RemoteModel(target, info, torch.float32, torch.nn.Module())
            model.describe(owner, {}, {}, (16, 1))
            out = model.forward(
                recorded["in.x"],
                recorded["in.timestep"],
                context=recorded["in.context"],
                ref_latents=[recorded[f"in.ref.{i}"] for i in range(3)],
                ref_latents_method="offset",
                image_slots=[2, 5, 5],
                attention_mask=torch.ones(1, 8, dtype=torch.int64),
                transformer_options={"qwen_image21_cache": {"device": "auto", "dtype": "default"}},
            )
        expected = recorded["out"]
        self.assertLess((out - expected).abs().max() / expected.abs().max(), tolerance)
        self.assertRegex(
            model.run.outcome.describe(), r"^[ab] \d+ %.*; this machine computed everything$"
        )
