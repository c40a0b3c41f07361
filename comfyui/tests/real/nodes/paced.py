# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that let a check hold a sampling, and see which process ran it.

They append lines to the file "journal" in ComfyUI's input folder, and wait while a file "hold-NAME" exists there.
"""

import os
import time

import comfy.k_diffusion.sampling
import comfy.model_management
import folder_paths

import nodes

from . import families

PROCESS = "child" if os.environ.get("DISTORCH_LOOKAHEAD_CHILD") else "comfyui"
SAMPLER = comfy.k_diffusion.sampling.sample_euler_ancestral


def path(name):
    return os.path.join(folder_paths.get_input_directory(), name)


def note(event, tag):
    with open(path("journal"), "a", encoding="utf-8") as file:
        file.write(f"{event} {tag} {PROCESS} {os.getpid()}\n")


class Paced:
    """Makes steps take time without using the CPU. The last step waits for "hold-TAG" and "hold-PROCESS"."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "patch", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",), "tag": ("STRING", {}), "milliseconds": ("INT", {"max": 1000})}}

    def patch(self, model, tag, milliseconds):
        def after_step(args):
            sigmas = args["model_options"]["transformer_options"]["sample_sigmas"]
            if args["sigma"][0] == sigmas[0]:
                note("start", tag)
            if args["sigma"][0] == sigmas[-2]:
                while os.path.exists(path(f"hold-{tag}")) or os.path.exists(path(f"hold-{PROCESS}")):
                    comfy.model_management.throw_exception_if_processing_interrupted()
                    time.sleep(0.02)
                note("end", tag)
                if tag.endswith("raises"):
                    raise ValueError("the paced node raises")
            time.sleep(milliseconds / 1000)
            return args["denoised"]

        # On loopback both agents would share each step, and neither would be idle.
        (model.remote or model.forms.deployment).target.wanted.update(split="layers", objective="latency")
        patched = model.clone()
        patched.set_model_sampler_post_cfg_function(after_step)
        return (patched,)


class Encoder:
    def tokenize(self, text):
        return text

    def encode_from_tokens_scheduled(self, text):
        note("encode", text.replace(" ", "-"))
        return nodes.NODE_CLASS_MAPPINGS["DistorchDemoText"]().encode(text)[0]


class LoadEncoder:
    """Loads the demo model's words as a text encoder that stays in ComfyUI."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("CLIP",), "load", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}}

    def load(self):
        note("load", "encoder")
        return (Encoder(),)


class PatchSampler:
    """Patches a sampler for all later prompts, as some packs do. A factor of 1 removes the patch."""

    RETURN_TYPES, FUNCTION, CATEGORY, OUTPUT_NODE = (), "patch", "distorch/test", True

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"factor": ("FLOAT", {})}}

    def patch(self, factor):
        def scaled(*args, **kwargs):
            return SAMPLER(*args, **kwargs) * factor

        comfy.k_diffusion.sampling.sample_euler_ancestral = SAMPLER if factor == 1 else scaled
        return ()


if PROCESS == "child":  # ComfyUI learns these shapes from a node that does not run here
    unet = families.config("unet").get_model({}, "").diffusion_model
    families.SHAPES[families.shapes(unet.state_dict())] = "unet"

NODES = {"DistorchTestPaced": Paced, "DistorchTestLoadEncoder": LoadEncoder, "DistorchTestPatchSampler": PatchSampler}
