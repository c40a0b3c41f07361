# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints the PSNR of parallel steps and of its baselines on google/ddpm-cifar10-32 as JSON, for `bench quality`.

The sampler and EasyCache are those of the ComfyUI checkout in COMFYUI_DIR. The model is local.
"""

import argparse
import contextlib
import importlib
import json
import os
import pathlib
import sys

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--images", type=int, default=4)
parser.add_argument("--steps", type=int, nargs="+", default=[8, 20])
parser.add_argument("--sampler", default="euler")
parser.add_argument("--quick", action="store_true", help="compare only with fewer steps")
OPTIONS, HERE = parser.parse_args(), pathlib.Path(__file__).resolve().parent
sys.path[:0] = [os.environ.get("COMFYUI_DIR") or parser.error("set COMFYUI_DIR to a ComfyUI checkout")]
sys.path += [str(HERE / "classes"), str(HERE.parents[2]), str(HERE.parents[2] / "bench" / "python")]
sys.argv[1:] = ["--cpu"]
importlib.import_module("comfy.options").enable_args_parsing()

import comfy.sample  # noqa: E402
import harness  # noqa: E402
import published_cases  # noqa: E402
import torch  # noqa: E402
from comfy.patcher_extension import WrapperExecutor, WrappersMP, get_all_wrappers  # noqa: E402
from comfy_extras.nodes_easycache import EasyCacheNode  # noqa: E402
from published_transformers import round_to_four_bits, round_to_fp8  # noqa: E402

from comfyui.nodes.parallel_steps import ParallelSteps  # noqa: E402

FIRST_TIMESTEP = 899  # few steps from 999 are unstable, which would flatter every other method
CACHE_TRIALS = 5  # of the search for EasyCache's threshold


def load_model(quantise=None):
    """Returns the MODEL, which calls wrappers as ComfyUI's own classes do. It clips as the published scheduler does."""
    model = published_cases.load_model()
    denoiser = model.model.diffusion_model
    plain = denoiser.forward

    def forward(x, timesteps, transformer_options, **_):
        wrappers = get_all_wrappers(WrappersMP.DIFFUSION_MODEL, transformer_options)
        executor = WrapperExecutor.new_class_executor(lambda x, t, _: plain(x, t), denoiser, wrappers)
        return executor.execute(x, timesteps, transformer_options)

    denoiser.forward = forward
    model.set_model_sampler_post_cfg_function(lambda args: args["denoised"].clamp(-1, 1))
    for name, weight in denoiser.named_parameters():
        if quantise and "block" in name and weight.ndim > 1:
            weight.copy_(quantise(weight))
    return model


def generate(model, steps):
    """Returns the images and the number of forwards."""
    timesteps = [round(FIRST_TIMESTEP * (1 - i / steps)) for i in range(steps)]
    sigmas = torch.cat([model.model.model_sampling.sigmas[timesteps], torch.zeros(1)])
    x, empty, forwards = harness.noise(OPTIONS.images, 3, 32, 32, seed=1), [[torch.zeros(1, 1, 1), {}]], []
    with model.model.diffusion_model.unet.register_forward_hook(lambda *_: forwards.append(1)):
        images = comfy.sample.sample(
            model,
            x,
            steps,
            1.0,
            OPTIONS.sampler,
            "normal",
            empty,
            empty,
            x * 0,
            sigmas=sigmas,
            disable_pbar=True,
            seed=1,
        )
    return images.clamp(-1, 1), len(forwards)


def generate_with_easycache(model, steps, wanted_forwards):
    """Bisects the threshold, and returns the result whose number of forwards is nearest. A tie favours EasyCache."""
    low, high, results = 0.01, 4.0, []
    for _ in range(CACHE_TRIALS):
        threshold = (low * high) ** 0.5
        images, forwards = generate(EasyCacheNode.execute(model, threshold, 0.15, 0.95, False)[0], steps)
        results.append((images, forwards))
        if forwards == wanted_forwards:
            break
        low, high = (threshold, high) if forwards > wanted_forwards else (low, threshold)
    return min(results, key=lambda result: (abs(result[1] - wanted_forwards), -result[1]))


def measure(model, steps):
    exact, forwards = generate(model, steps)
    fewer, rounds = generate(model, steps // 2 + 1)
    results = {
        "parallel steps": (generate(ParallelSteps().patch(model)[0], steps)[0], rounds),
        "fewer steps": (fewer, rounds),
    }
    if not OPTIONS.quick:
        results["EasyCache"] = generate_with_easycache(model, steps, rounds)
        results["fp8 weights"] = generate(load_model(round_to_fp8), steps)
        results["4-bit weights"] = generate(load_model(round_to_four_bits), steps)
    methods = []
    for name, (images, cost) in results.items():
        psnr = 10 * torch.log10(4 / (images - exact).square().mean((1, 2, 3)).clamp_min(1e-14))
        methods.append(
            {"name": name, "speedup": forwards / cost, "mean": float(psnr.mean()), "worst": float(psnr.min())}
        )
    return {"steps": steps, "images": OPTIONS.images, "methods": methods}


if __name__ == "__main__":
    with torch.inference_mode(), contextlib.redirect_stdout(sys.stderr):
        loaded = load_model()
        measured = [measure(loaded, steps) for steps in OPTIONS.steps]
    print(json.dumps(measured))
