# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double of ComfyUI's loader nodes. The VAE is one linear layer."""

import comfy.sd
import comfy.utils
import folder_paths


class CLIPLoader:
    TYPES = ["stable_diffusion", "sd3", "wan"]

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"type": (cls.TYPES,)}}


class DualCLIPLoader(CLIPLoader):
    TYPES = ["sdxl", "sd3", "flux"]


class VAELoader:
    FUNCTION = "load_vae"

    def load_vae(self, vae_name):
        return (comfy.sd.VAE(comfy.utils.load_torch_file(folder_paths.get_full_path_or_raise("vae", vae_name))),)


NODE_CLASS_MAPPINGS = {"VAELoader": VAELoader}
