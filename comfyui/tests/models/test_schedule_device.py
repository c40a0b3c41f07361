# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The noise schedule of a cluster's model stays on the CPU. The device meta stands for ComfyUI's GPU."""

from unittest import mock

import case
import torch
from comfy.model_patcher import ModelPatcher


def make_module() -> torch.nn.Module:
    module = torch.nn.Module()
    module.register_buffer("sigmas", torch.linspace(0, 1, 4))
    return module


class ScheduleDevice(case.Connected):
    def test_loading_moves_other_modules_but_no_schedule(self):
        model = self.load().model
        model.noise_augmentor = make_module()
        for schedule in (make_module(), make_module()):  # The second one stands for a node's object patch.
            model.model_sampling = schedule
            model.to("meta")
            self.assertEqual(schedule.sigmas.device.type, "cpu")
        self.assertEqual(model.noise_augmentor.sigmas.device.type, "meta")

    def test_schedule_still_changes_its_dtype(self):
        model = self.load().model
        model.model_sampling = make_module()
        model.to("meta", torch.bfloat16)
        sigmas = model.model_sampling.sigmas
        self.assertEqual((sigmas.device.type, sigmas.dtype), ("cpu", torch.bfloat16))

    def test_full_gpu_does_not_change_the_device_of_other_modules(self):
        patcher = self.load()
        patcher.load_device = torch.device("meta")
        patcher.model.noise_augmentor = make_module()
        with mock.patch.object(ModelPatcher, "load"):  # ComfyUI's partial load moves nothing of this model.
            patcher.load(patcher.load_device, lowvram_model_memory=0.1, full_load=False)
        self.assertEqual(patcher.model.noise_augmentor.sigmas.device.type, "meta")
