# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Weights that ComfyUI's own loaders keep on its GPU, or move there for each use."""

from unittest import mock

import any_loader_cases
import comfy.model_management


class Checkpoint(any_loader_cases.Pickle):
    name = "gpu/local checkpoint"


class ControlNet(any_loader_cases.LocalControlNet):
    def __init__(self, vram: str):
        self.name, self.vram = f"gpu/local ControlNet:{vram}", comfy.model_management.VRAMState[vram]

    def run(self, loaded, during):
        with mock.patch.object(comfy.model_management, "vram_state", self.vram):
            return super().run(loaded, during)


def classes():
    return []


def cases():
    return [Checkpoint(), ControlNet("NORMAL_VRAM"), ControlNet("NO_VRAM")]
