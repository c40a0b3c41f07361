# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later


import os
import shutil
from types import SimpleNamespace

import folder_paths
import torch

import case
import server
from comfyui import wire
from comfyui.nodes.text import SaveConditioning


class Saved(case.Connected):
    def setUp(self):
        super().setUp()
        self.addCleanup(shutil.rmtree, folder_paths.get_output_directory(), True)

    def read(self, answer):
        f = answer["ui"]["conditioning"][0]
        with open(os.path.join(folder_paths.get_output_directory(), f["subfolder"], f["filename"]), "rb") as file:
            return wire.unpack(bytearray(file.read()))[0]

    def test_both_texts(self):
        positive, negative = server.condition(), server.condition(seed=2)
        save = SaveConditioning().save
        got = self.read(save(self.load(), positive, "texts/fox", negative))
        self.assertEqual(sorted(got), ["context", "negative.context", "negative.y", "y"])
        dtype = self.load().model.dtype()
        for name, text in (("", positive), ("negative.", negative)):
            self.assertTrue(torch.equal(got[name + "context"], text[0][0].to(dtype).float()))
            self.assertTrue(torch.equal(got[name + "y"], text[0][1]["pooled_output"].to(dtype).float()))
        again = save(self.load(), positive, "texts/fox")
        self.assertEqual(again["ui"]["conditioning"][0]["filename"], "fox_00002_.safetensors")
        self.assertEqual(sorted(self.read(again)), ["context", "y"])

    def test_what_is_no_text(self):
        with self.refused("has 2 prompts", "one at a time"):
            SaveConditioning().save(self.load(), server.condition() * 2, "a")
        with self.refused("not on a cluster", "Load Diffusion Model"):
            own = SimpleNamespace(model=SimpleNamespace(diffusion_model=torch.nn.Linear(1, 1)))
            SaveConditioning().save(own, server.condition(), "a")
