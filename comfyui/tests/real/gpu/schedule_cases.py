# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A model of the cluster computes its noise schedule on the CPU, however often it has sampled."""

import part_cases
import weight_cases
from comfy_extras import nodes_model_advanced


class Schedule(part_cases.Checkpoint):
    name = "gpu/schedule"

    def load(self, side):
        return super().load(side)[0], side.is_remote

    def run(self, loaded, during):
        model, is_remote = loaded
        patched = nodes_model_advanced.ModelSamplingDiscrete().patch(model, "v_prediction", False)[0]
        latents = []
        for patcher in (patched, model):
            latents.append(weight_cases.sample(patcher, during))
            device = patcher.get_model_object("model_sampling").log_sigmas.device
            assert not is_remote or device.type == "cpu", f"the sampling has moved the schedule to {device}"
        return latents


def classes():
    return []


def cases():
    return [Schedule()]
