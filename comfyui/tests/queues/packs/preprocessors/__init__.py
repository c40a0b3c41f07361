# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A pack whose models cannot travel, like the ControlNet preprocessors and the detectors of Ultralytics."""

import os

import folder_paths
import nodes
import script
import torch


class Depth(nodes.Node):
    """Keeps its models in its own folder. Both PCs have one folder in the rig."""

    INPUTS = {"samples": "LATENT", "version": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples, version):
        is_lacking = version == "rare" and os.environ.get("RIG_IS_OTHER_PC")
        path = os.path.join(os.path.dirname(__file__), "ckpts", "attic" if is_lacking else "", f"{version}.pth")
        if not os.path.exists(path):
            raise OSError("cannot download the model")
        script.record("depth")
        return ({"samples": samples["samples"] + torch.load(path, weights_only=False)["shift"].numerator},)


class Detect(nodes.Node):
    """Loads a pickle with objects from one of ComfyUI's model folders."""

    INPUTS = {"samples": "LATENT", "model_name": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples, model_name):
        model = torch.load(folder_paths.get_full_path("upscale_models", model_name), weights_only=False)
        script.record("detect")
        return ({"samples": samples["samples"] * model["shift"].numerator},)


NODE_CLASS_MAPPINGS = {"Depth": Depth, "Detect": Detect}
