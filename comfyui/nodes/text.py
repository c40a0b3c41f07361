# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Text as a file: what an encoder gave, for `distorch run --conditioning`."""

from __future__ import annotations

import os

import torch

import folder_paths

from .. import wire
from ..split_model.sampling import forms
from ..errors import ClusterError, shown
from ..split_model.remote import unpadded

NEGATIVE = "negative."
# Not the text's: they come with a run by themselves.
OTHERS = ("guidance", "ref_latents", "concat")


class SaveConditioning:
    DESCRIPTION = "Saves an encoded prompt to ComfyUI's output folder, as a file for `distorch run --conditioning`."
    CATEGORY, FUNCTION, OUTPUT_NODE = "distorch", "save", True
    RETURN_TYPES = ()

    @classmethod
    def INPUT_TYPES(cls):
        return {
            "required": {
                "model": ("MODEL", {"tooltip": "The distorch model that the prompt is for."}),
                "positive": ("CONDITIONING",),
                "filename_prefix": ("STRING", {"default": "text"}),
            },
            "optional": {"negative": ("CONDITIONING", {"tooltip": "The negative prompt, which --cfg above 1 needs."})},
        }

    @shown
    def save(self, model, positive, filename_prefix, negative=None):
        tensors = encoded(model, positive, "positive")
        if negative is not None:
            tensors.update((NEGATIVE + k, t) for k, t in encoded(model, negative, "negative").items())
        folder, name, counter, subfolder, _ = folder_paths.get_save_image_path(
            filename_prefix, folder_paths.get_output_directory()
        )
        file = f"{name}_{counter:05}_.safetensors"
        with open(os.path.join(folder, file), "wb") as f:
            f.write(wire.pack(tensors))
        return {"ui": {"conditioning": [{"filename": file, "subfolder": subfolder, "type": "output"}]}}


def encoded(model, conditioning, which: str) -> dict:
    """The tensors that the model takes of a text, by the cluster's names."""
    state = forms.of(model.model)
    if state is None:
        raise ClusterError(
            "the model is not on a cluster: connect the output of Load Diffusion Model (distorch)",
            "bad_request",
        )
    remote = state.remote
    if remote is None:
        raise ClusterError(
            "the model has no hand-written graph, so distorch cannot sample it outside ComfyUI and needs no saved conditioning",
            "unsupported",
        )
    if len(conditioning) != 1:
        raise ClusterError(
            f"the {which} conditioning has {len(conditioning)} prompts, for different areas or steps; save one at a time",
            "bad_request",
        )
    form, side = model.model.latent_format, 16
    latent = torch.zeros([1, form.latent_channels, *([1] if form.latent_dimensions == 3 else []), side, side])
    text, more = conditioning[0]
    found = model.model.extra_conds(
        **{
            **more,
            "cross_attn": text,
            "noise": latent,
            "latent_image": latent,
            "denoise_mask": None,
            "device": torch.device("cpu"),
            "width": 8 * side,
            "height": 8 * side,
            "prompt_type": which,
            "seed": 0,
        }
    )
    conditions = {"context" if k == "c_crossattn" else k: getattr(v, "cond", v) for k, v in found.items()}
    conditions.pop("c_concat", None)
    remote._step(conditions, {})  # takes out what comes with every step
    padding = any(v.get("name") == "context_padding" for v in remote.info.get("inputs") or [])
    tensors = unpadded(remote._inputs(conditions)[0], padding)
    return {k: t.float() for k, t in tensors.items() if k.partition(".")[0] not in OTHERS}
