# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks that a real ComfyUI releases its model before a shared prompt, with each cache and each memory manager.

Usage, with the Python of the ComfyUI under test: handover_memory.py CHECKOUT NEW_FOLDER
"""

import gc
import importlib
import itertools
import os
import pathlib
import subprocess
import sys
import types
import weakref
from unittest import mock

import every_process

REPOSITORY = pathlib.Path(__file__).resolve().parents[4]
MODEL = "flux.safetensors"
CACHE_ARGUMENTS = {"lru": 100, "ram": 0, "ram_inactive": 128}  # The last is ComfyUI's default on a large PC.


def start_comfyui(checkout, folder):
    for name in ("custom_nodes", "models/diffusion_models"):
        (folder / name).mkdir(parents=True)
    create = [sys.executable, "-I", every_process.PC_SOURCE, "create", folder / "gpu", "linux", "rtx3060"]
    subprocess.run(create, check=True)
    os.environ.update(SIMULATED_GPU=str(folder / "gpu"), OMP_NUM_THREADS="1")
    every_process.install()
    sys.path[:0] = [str(checkout), str(REPOSITORY)]
    sys.argv[1:] = ["--offline", "--use-pytorch-cross-attention", "--base-directory", str(folder)]
    importlib.import_module("comfy.options").enable_args_parsing()


def write_model(path):
    import comfy.ldm.flux.model
    import comfy.ops
    import safetensors.torch
    import torch

    flux = comfy.ldm.flux.model.Flux(
        in_channels=16, out_channels=16, vec_in_dim=768, context_in_dim=64, hidden_size=128, mlp_ratio=4.0, num_heads=1,
        depth=2, depth_single_blocks=8, axes_dim=[16, 56, 56], theta=10000, patch_size=2, qkv_bias=True,
        guidance_embed=False, txt_ids_dims=[], device="meta", operations=comfy.ops.disable_weight_init,
    )
    tensors = {
        name.replace("_norm.weight", "_norm.scale"): torch.zeros(t.shape) for name, t in flux.state_dict().items()
    }
    safetensors.torch.save_file(tensors, path)


def register_node(name, function, inputs):
    members = {"INPUT_TYPES": staticmethod(lambda: {"required": inputs}), "run": staticmethod(function)}
    members.update(RETURN_TYPES=(), FUNCTION="run", OUTPUT_NODE=True)
    importlib.import_module("nodes").NODE_CLASS_MAPPINGS[name] = type(name, (), members)


def measure(cache_type):
    """Returns the GPU memory that the handover frees, the size of the loaded weights, and whether the model is left."""
    import comfy.model_management
    import execution
    import nodes
    import torch

    from comfyui.executor.handover import Handover
    from comfyui.scheduler.actions import Placement

    seen = types.SimpleNamespace()
    handover = Handover(lambda: Placement("", (), frozenset()))

    def sample(model):
        text = [[torch.zeros(1, 4, 64), {"pooled_output": torch.zeros(1, 768)}]]
        nodes.common_ksampler(model, 0, 1, 1.0, "euler", "simple", text, text, {"samples": torch.zeros(1, 16, 8, 8)})
        seen.model = weakref.ref(model.model)
        seen.loaded_bytes = model.loaded_size()
        return ()

    def share():
        comfy.model_management.soft_empty_cache()
        before = torch.cuda.mem_get_info()[0]
        handover.begin_node(None)
        seen.freed_bytes = torch.cuda.mem_get_info()[0] - before
        seen.is_left = seen.model() is not None
        return ()

    register_node("Sample", sample, {"model": ("MODEL",)})
    register_node("Share", share, {})
    executor = execution.PromptExecutor(mock.Mock(client_id=None), cache_type, CACHE_ARGUMENTS)
    loader = {"class_type": "UNETLoader", "inputs": {"unet_name": MODEL, "weight_dtype": "default"}}
    local = {"1": loader, "2": {"class_type": "Sample", "inputs": {"model": ["1", 0]}}}
    for prompt in (local, {"2": {"class_type": "Share", "inputs": {}}}):
        handover.begin_prompt(prompt, executor)
        executor.execute(prompt, "id", {}, ["2"])
        assert executor.success, executor.status_messages
    return seen


def main():
    checkout, folder = (pathlib.Path(path).resolve() for path in sys.argv[1:])
    start_comfyui(checkout, folder)
    import comfy.memory_management
    import comfy.model_patcher
    import execution

    write_model(folder / "models/diffusion_models" / MODEL)
    caches = [kind for kind in execution.CacheType if kind.name != "NONE"]
    patchers = [comfy.model_patcher.ModelPatcher, getattr(comfy.model_patcher, "ModelPatcherDynamic", None)]
    gc.disable()
    has_failed = False
    for patcher, cache_type in itertools.product(filter(None, patchers), caches):
        comfy.model_patcher.CoreModelPatcher = patcher
        comfy.memory_management.aimdo_enabled = patcher is patchers[1]
        seen = measure(cache_type)
        # The classic cache drops the model before the prompt, so its memory may be free already.
        is_freed = cache_type.name == "CLASSIC" or 0 < seen.loaded_bytes / 2 < seen.freed_bytes
        has_failed |= seen.is_left or not is_freed
        print(
            f"{patcher.__name__}, {cache_type.name}: "
            f"{seen.freed_bytes} of {seen.loaded_bytes} bytes, left: {seen.is_left}"
        )
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
