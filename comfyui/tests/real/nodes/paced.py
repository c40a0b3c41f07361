# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that let a check hold a sampling, and see which process ran it.

They append lines to the file "journal" in the temporary folder, which is the only one that a child may write to. They
wait while a file "hold-NAME" exists in ComfyUI's input folder.
"""

import os
import time

import comfy.model_management
import folder_paths

import nodes

PROCESS = "child" if os.environ.get("DISTORCH_LOOKAHEAD_CHILD") else "comfyui"


def path(name):
    return os.path.join(folder_paths.get_input_directory(), name)


def note(event, tag):
    os.makedirs(folder_paths.get_temp_directory(), exist_ok=True)
    with open(os.path.join(folder_paths.get_temp_directory(), "journal"), "a", encoding="utf-8") as file:
        file.write(f"{event} {tag} {PROCESS} {os.getpid()} {time.monotonic()}\n")


def add_step_function(model, function):
    """Gives the model's samplings no key, as another pack's patch does.

    In the repository, it counts as distorch's code.
    """
    opaque = object()
    model.set_model_sampler_post_cfg_function(lambda args: opaque and function(args))


class Paced:
    """Makes steps take time without using the CPU. The last step waits for "hold-TAG" and "hold-PROCESS".

    It notes "start", and at its end "local" for a model of this process or "cluster" for a split model.
    """

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "patch", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",), "tag": ("STRING", {}), "milliseconds": ("INT", {"max": 1000})}}

    def patch(self, model, tag, milliseconds):
        is_local = not hasattr(model, "forms")

        def after_step(args):
            sigmas = args["model_options"]["transformer_options"]["sample_sigmas"]
            if args["sigma"][0] == sigmas[0]:
                note("start", tag)
            if args["sigma"][0] == sigmas[-2]:
                while os.path.exists(path(f"hold-{tag}")) or os.path.exists(path(f"hold-{PROCESS}")):
                    comfy.model_management.throw_exception_if_processing_interrupted()
                    time.sleep(0.02)
                note("local" if is_local else "cluster", tag)
                if tag.endswith("raises"):
                    raise ValueError("the paced node raises")
            time.sleep(milliseconds / 1000)
            return args["denoised"]

        patched = model.clone()
        add_step_function(patched, after_step)
        return (patched,)


class SlowHere:
    """Slows the steps of ComfyUI's own model, as a weak GPU would."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "patch", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",)}}

    def patch(self, model):
        patched = model.clone()
        if not hasattr(model, "forms"):
            add_step_function(patched, lambda args: time.sleep(0.5) or args["denoised"])
        return (patched,)


class ClusterFault:
    """Affects only a model of the cluster.

    "hold" waits for "hold-cluster", "nan" spoils the last step, and any other text is raised.
    """

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "patch", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",), "fault": ("STRING", {})}}

    def patch(self, model, fault):
        def after_step(args):
            if fault not in ("hold", "nan"):
                raise RuntimeError(fault)
            while fault == "hold" and os.path.exists(path("hold-cluster")):
                comfy.model_management.throw_exception_if_processing_interrupted()
                time.sleep(0.02)
            is_last = args["sigma"][0] == args["model_options"]["transformer_options"]["sample_sigmas"][-2]
            return args["denoised"] * (float("nan") if fault == "nan" and is_last else 1)

        patched = model.clone()
        if hasattr(model, "forms"):
            add_step_function(patched, after_step)
        return (patched,)


class Encoder:
    def tokenize(self, text):
        return text

    def encode_from_tokens_scheduled(self, text):
        note("encode", text.replace(" ", "-"))
        return nodes.NODE_CLASS_MAPPINGS["DistorchDemoText"]().encode(text)[0]


class LoadEncoder:
    """Loads the demo model's words as a text encoder."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("CLIP",), "load", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}}

    def load(self):
        note("load", "encoder")
        return (Encoder(),)


NODES = {
    "DistorchTestPaced": Paced,
    "DistorchTestSlowHere": SlowHere,
    "DistorchTestLoadEncoder": LoadEncoder,
    "DistorchTestClusterFault": ClusterFault,
}
