# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A published diffusion model of a class that ComfyUI does not have, loaded as another node pack would load it.

google/ddpm-cifar10-32 (Ho, Jain and Abbeel, 2020; Apache-2.0) is downloaded from the Hugging Face hub.
"""

import hashlib
import pathlib

import comfy.latent_formats
import comfy.model_base
import comfy.model_management
import comfy.model_patcher
import comfy.sample
import comfy.supported_models_base
import harness
import huggingface_hub
import torch
import torchvision.utils

REPOSITORY, WEIGHTS = "google/ddpm-cifar10-32", "diffusion_pytorch_model.safetensors"
SHA256 = "1558dbe3fb093b0857d473e376b711eeda1b186c557be5e85b3a56300cd49f0f"
IMAGES, STEPS = 4, 12
CIFAR_MEAN, CIFAR_DEVIATION = 0.47, 0.25  # of the training set's pixels, which range from 0 to 1


class Pixels(comfy.latent_formats.LatentFormat):
    latent_channels = 3


class Config(comfy.supported_models_base.BASE):
    latent_format = Pixels
    sampling_settings = {"beta_schedule": "sqrt_linear", "linear_start": 1e-4, "linear_end": 0.02}  # linear in beta


class Denoiser(torch.nn.Module):
    """Gives the UNet of diffusers the signature that ComfyUI calls."""

    dtype = torch.float32

    def __init__(self, **_):
        import diffusers  # here, because its import takes seconds

        super().__init__()
        self.unet = diffusers.UNet2DModel.from_pretrained(REPOSITORY, use_safetensors=True, low_cpu_mem_usage=False)

    def forward(self, x, timesteps, **_):
        return self.unet(x, timesteps).sample


def load_model():
    model = comfy.model_base.BaseModel(Config({"dtype": torch.float32}), unet_model=Denoiser)
    devices = comfy.model_management.get_torch_device(), comfy.model_management.unet_offload_device()
    return comfy.model_patcher.ModelPatcher(model, *devices)


def correlation(a, b) -> float:
    return float(torch.corrcoef(torch.stack([a.flatten(), b.flatten()]))[0, 1])


def assert_like_cifar(images):
    """Checks statistics that small photographs have, and that noise and plain colours lack."""
    assert abs(images.mean() - CIFAR_MEAN) < 0.12, f"the mean is {images.mean():.2f}"
    assert abs(images.std() - CIFAR_DEVIATION) < 0.1, f"the standard deviation is {images.std():.2f}"
    for image in images:
        assert 0.7 < correlation(image[..., 1:], image[..., :-1]) < 0.995, "an image is noise, or has no detail"
        assert correlation(image[0], image[1]) > 0.5, "the colour channels of an image are unrelated"


class Cifar(harness.Case):
    name, stages = "published/ddpm-cifar10-32", 2

    def write(self, folder):
        weights = pathlib.Path(huggingface_hub.hf_hub_download(REPOSITORY, WEIGHTS))
        assert hashlib.sha256(weights.read_bytes()).hexdigest() == SHA256, f"{weights} is not the published file"
        self.picture = folder.parent / "ddpm-cifar10-32.png"

    def load(self, side):
        model = load_model()
        return side.node(None, "DistorchRunOnCluster", model=model)[0] if side.is_remote else model

    def run(self, model, during):
        x, unconditional = harness.noise(IMAGES, 3, 32, 32, seed=1), [[torch.zeros(1, 1, 1), {}]]
        pixels = comfy.sample.sample(
            model, x, STEPS, 1.0, "dpmpp_2m", "karras", unconditional, unconditional, x * 0,
            callback=lambda step, *_: step == STEPS // 2 and during(), disable_pbar=True, seed=1)
        images = (pixels + 1) / 2
        torchvision.utils.save_image(images, self.picture)
        assert_like_cifar(images)
        return images


def classes() -> list[str]:
    return []


def cases() -> list[Cifar]:
    return [Cifar()]
