# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""LTX-2's text encoder, audio VAE and latent upscaler, and HunyuanVideo 1.5's upscaler, through their loader nodes."""

import json

import comfy.ldm.hunyuan_video.upsampler
import comfy.ldm.lightricks.latent_upsampler
import comfy.ops
import comfy.sd
import comfy.utils
import encoder_cases
import harness
import small
import torch
import vae_cases
from part_cases import Combined


def find_vae(name: str) -> vae_cases.VAE:
    return next(case for case in vae_cases.cases() if case.cls.endswith(name))


class TextEncoder(encoder_cases.TextEncoder):
    """The projection after Gemma is in the checkpoint: one matrix in LTX-2, and two in LTX-2.3."""

    def __init__(self, *projections: str):
        super().__init__("stable_diffusion", "GEMMA_3_12B", variant=f"ltxav,{len(projections)} projections")
        self.projections = projections

    def write(self, folder):
        super().write(folder)
        width = encoder_cases.WIDTH * 49  # the embedding and all layers
        weights = {f"text_embedding_projection.{name}.weight": torch.zeros(32, width) for name in self.projections}
        weights[encoder_cases.KIND] = torch.tensor(comfy.sd.TEModel.CLIP_L.value)  # anything but a Gemma
        harness.save(folder / "checkpoints" / "a.safetensors", {**weights, "vae.unused": torch.zeros(8)})

    def load(self, side):
        files = {"text_encoder": self.files[0], "ckpt_name": "a.safetensors"}
        return side.node("LTXAVTextEncoderLoader", "DistorchLoadLTXTextEncoder", **files)[0]


class AudioVAE(Combined):
    name, stages = "vae/lightricks.vae.audio_vae.AudioVAE:checkpoint", 1

    def __init__(self):
        self.members = (find_vae("audio_vae.AudioVAE"),)

    def write(self, folder):
        weights = comfy.utils.state_dict_prefix_replace(self.members[0].build(), {"autoencoder.": "audio_vae."})
        harness.save(
            folder / "checkpoints" / "a.safetensors",
            {**weights, "vae.unused": torch.zeros(8)},
            self.members[0].metadata,
        )

    def load(self, side):
        return side.node("LTXVAudioVAELoader", "DistorchLoadLTXAudioVAE", ckpt_name="a.safetensors")[0]

    def run(self, vae, during):
        empty = small.run_node("LTXVEmptyLatentAudio", frames_number=9, frame_rate=25, batch_size=1, audio_vae=vae)
        latent = {"samples": harness.noise(*empty["samples"].shape)}
        during()
        return small.run_node("LTXVAudioVAEDecode", samples=latent, audio_vae=vae)


def load_upscaler(side):
    return side.node("LatentUpscaleModelLoader", "DistorchLoadLatentUpscaleModel", model_name="a.safetensors")[0]


class Upscaler(Combined):
    """Its node also uses the statistics of a VAE, which is on the cluster too."""

    name, stages = "latent_upscale_model/LTX", 1
    CONFIG = {"in_channels": 128, "mid_channels": 32, "num_blocks_per_stage": 1, "dims": 3, "rational_resampler": True}

    def __init__(self):
        self.members = (find_vae("autoencoder.VideoVAE"),)

    def write(self, folder):
        super().write(folder)
        model = comfy.ldm.lightricks.latent_upsampler.LatentUpsampler.from_config(
            self.CONFIG, comfy.ops.disable_weight_init
        )
        harness.save(
            folder / "latent_upscale_models" / "a.safetensors", model.state_dict(), {"config": json.dumps(self.CONFIG)}
        )

    def load(self, side):
        return load_upscaler(side), self.members[0].load(side)

    def run(self, loaded, during):
        during()
        latent = {"samples": harness.noise(1, 128, 2, 4, 4)}
        return small.run_node("LTXVLatentUpsampler", samples=latent, upscale_model=loaded[0], vae=loaded[1])


class HunyuanUpscaler(small.Part):
    name, stages = "latent_upscale_model/HunyuanVideo 1.5", 1

    def write(self, folder):
        model = comfy.ldm.hunyuan_video.upsampler.SRModel3DV2(32, 32, hidden_channels=16, num_blocks=2)
        harness.save(folder / "latent_upscale_models" / "a.safetensors", model.state_dict())

    def load(self, side):
        return load_upscaler(side)

    def run(self, model, during):
        during()
        size = {"upscale_method": "bilinear", "width": 128, "height": 128, "crop": "disabled"}
        return small.run_node(
            "HunyuanVideo15LatentUpscaleWithModel",
            model=model,
            samples={"samples": harness.noise(1, 32, 2, 4, 4)},
            **size,
        )


def classes():
    return []


def cases():
    return [
        TextEncoder("aggregate_embed"),
        TextEncoder("video_aggregate_embed", "audio_aggregate_embed"),
        AudioVAE(),
        Upscaler(),
        HunyuanUpscaler(),
    ]
