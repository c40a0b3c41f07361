# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Node packs that replace code of ComfyUI's models, and code that depends on the pack's substitute answers.

The MODEL is of a known family. Its result is bit-identical only if the change has selected the recorded form.
"""

import contextlib
import copy
import itertools
from unittest import mock

import agents
import comfy.ldm.common_dit
import comfy.ldm.flux.layers
import comfy.ldm.flux.math
import comfy.ldm.lightricks.vae.causal_video_autoencoder as ltx_vae
import comfy.model_management
import comfy.sd
import encoder_cases
import part_cases
import torch
import vae_cases
from harness import noise
from other_pack import foreign, halved, replace_class

FLUX = part_cases.find_model("FluxSchnell")


class Changed(part_cases.Combined):
    """Runs another case after a change of its loaded model. The change may return a model to use instead."""

    stages = 1

    def __init__(self, name, case, change):
        self.name, self.members, self.change = f"replaced/{name}", (case,), change

    def load_plain(self, side):
        case = self.members[0]
        return getattr(case, "load_unpatched", case.load)(side)

    def load(self, side):
        loaded = self.load_plain(side)
        return self.change(loaded) or loaded

    def run(self, loaded, during):
        return self.members[0].run(loaded, during)


class Global(Changed):
    """Replaces a function or a method in ComfyUI itself, before or after loading."""

    def __init__(self, owner, attribute, is_early):
        super().__init__(f"{attribute} {'before' if is_early else 'after'} loading", FLUX, None)
        self.patching = lambda: mock.patch.object(owner, attribute, halved(getattr(owner, attribute)))
        self.is_early = is_early

    def load(self, side):
        with self.patching() if self.is_early else contextlib.nullcontext():
            return self.load_plain(side)

    def run(self, loaded, during):
        with self.patching():
            return super().run(loaded, during)


class Encoder(Changed):
    """Also calls a submodule directly, as packs for prompt weighting do."""

    def run(self, clip, during):
        during()
        with encoder_cases.folding_tokens():
            whole = encoder_cases.encode(clip, "a red circle")
            return whole, clip.cond_stage_model.clip_l.encode_token_weights(clip.tokenize("a cat")["l"])


class Chunks(Changed):
    """LTX's decoder chooses its chunks by the device's memory, and writes them into a buffer of ComfyUI's."""

    def run(self, vae, during):
        def decode(chunk_bytes):
            torch.manual_seed(0)
            with mock.patch.multiple(ltx_vae, MIN_CHUNK_SIZE=chunk_bytes, MAX_CHUNK_SIZE=chunk_bytes):
                return vae.decode(noise(1, 128, 2, 2, 2))

        during()
        torch.testing.assert_close(chunked := decode(1 << 17), decode(1 << 30), atol=1e-4, rtol=0)
        return chunked


class Tiles(Changed):
    """After an out-of-memory error, ComfyUI sizes a video's tiles by the memory of the device."""

    def run(self, vae, during):
        during()
        module, is_local = vae.first_stage_model, type(vae) is comfy.sd.VAE
        errors = itertools.chain([comfy.model_management.OOM_EXCEPTION()], itertools.repeat(mock.DEFAULT))
        vae.memory_used_decode = lambda shape, dtype: shape[2] * agents.MEMORY // 3  # two frames fit
        memory = mock.patch.object(comfy.model_management, "get_total_memory", return_value=agents.MEMORY)
        with mock.patch.object(module, "decode", side_effect=errors, wraps=module.decode):
            with memory if is_local else contextlib.nullcontext():
                return vae.decode(noise(1, 16, 3, 2, 2))


def patch_copy(model):
    twin = copy.copy(model.model.diffusion_model)
    replace_class(twin)
    model.add_object_patch("diffusion_model", twin)


def patch_forward(model):
    model.add_object_patch("diffusion_model.forward", halved(model.get_model_object("diffusion_model.forward")))


def mix_conditions(model):
    """Depends on memory_required, by which ComfyUI puts both conditions into one batch."""
    model.model.diffusion_model.to("cpu")
    replace_class(model.model.diffusion_model, change=lambda f: foreign(lambda *a, **k: f(*a, **k).cumsum(0) / 2))


def pad_copy_circularly(vae):
    twin = copy.deepcopy(vae)
    twin.first_stage_model.decoder.conv_in.padding_mode = "circular"
    return twin


def patch_decode(vae):
    module = vae.first_stage_model
    vae.patcher.add_object_patch("decode", lambda z: module.decoder(z).cumsum(0) / 2)


def halve_first_input(method):
    return foreign(lambda own, x, **kwargs: method(own, x * 0.5, **kwargs))


def halve_first_result(method):
    return foreign(lambda *args: ((out := method(*args))[0] * 0.5, *out[1:]))


def classes():
    return []


def cases():
    clip = encoder_cases.TextEncoder("stable_diffusion", "CLIP_L")
    ltx = next(case for case in vae_cases.cases() if case.cls.endswith("autoencoder.VideoVAE"))
    upscaler = part_cases.cases()[0]
    return [
        Changed("block class", FLUX, lambda m: replace_class(m.model.diffusion_model.single_blocks[0])),
        Changed("model class", FLUX, mix_conditions),
        Changed("model copy", FLUX, patch_copy),
        Changed("model object patch", FLUX, patch_forward),
        Global(comfy.ldm.flux.layers.SingleStreamBlock, "forward", is_early=True),
        Global(comfy.ldm.flux.math, "optimized_attention", is_early=True),
        Global(comfy.ldm.common_dit, "pad_to_patch_size", is_early=False),
        Changed("VAE copy", vae_cases.SD, pad_copy_circularly),
        Changed("VAE object patch", vae_cases.FLUX, patch_decode),
        Chunks("VAE chunks", ltx, lambda vae: None),
        Tiles("VAE tiles", vae_cases.WAN, lambda vae: None),
        Encoder(
            "CLIP class", clip, lambda c: replace_class(c.cond_stage_model, "encode_token_weights", halve_first_result)
        ),
        Changed(
            "ControlNet class",
            part_cases.ControlNet(),
            lambda m: replace_class(m[1].control_model, change=halve_first_input),
        ),
        Changed("upscaler class", upscaler, lambda u: replace_class(u.model)),
    ]
