# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tests the node pack in a ComfyUI that believes in a CUDA GPU. One real agent computes on the CPU.

Run it with the Python of the ComfyUI under test. Each result must equal that of ComfyUI's own loader, bit for bit.
"""

import argparse
import importlib
import os
import pathlib
import signal
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
CLASSES = HERE.with_name("classes")
FLOAT32 = ["--force-fp32", "--fp32-vae", "--fp32-text-enc"]  # as the pack chooses for a cluster without GPUs
DEFAULT_CASES = [
    "^gpu/",
    "^diffusion/(SDXL|Flux|WAN21_T2V|QwenImage|ZImage)$",
    "^vae/(AutoencoderKL|wan.vae.WanVAE)$",
    "^text_encoder/(CLIP_L:lora|T5_XXL:flux,2 files|T5_XXL:wan|QWEN25_7B:image|QWEN3_4B:(fp8|stable_diffusion))$",
    "^clip_vision/clip_vision_model$",
    "^(checkpoint|controlnet|model_patch|workflow)/",
    "ESRGAN$",
]


def parse_arguments() -> argparse.Namespace:
    p = argparse.ArgumentParser(description=__doc__)
    p.add_argument("--comfyui", type=pathlib.Path, required=True, help="a checkout of ComfyUI; it is only read")
    p.add_argument("--distorch", type=pathlib.Path, required=True, help="the binary")
    p.add_argument("--keep", type=pathlib.Path, help="a new folder for state and logs (default: a temporary one)")
    p.add_argument("--verbose", action="store_true", help="print tracebacks")
    p.add_argument("only", nargs="*", default=DEFAULT_CASES, help="regular expressions for cases, also of ../classes")
    p.set_defaults(no_kill=True)
    return p.parse_args()


def import_comfyui(checkout: pathlib.Path, folder: pathlib.Path) -> None:
    """Makes ComfyUI and the other tests importable, and has ComfyUI detect the simulated GPU."""
    os.environ.update(OMP_NUM_THREADS="1", MKL_CBWR="AUTO,STRICT", MKL_DYNAMIC="FALSE")  # as the agent computes
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # An agent on a real GPU would round differently.
    (folder / "custom_nodes").mkdir(parents=True)
    sys.path[:0] = [str(checkout)]  # first, because the other tests have modules named nodes and server
    sys.path += [str(CLASSES), str(HERE.parent), str(HERE.parents[3])]
    sys.argv[1:] = ["--offline", "--base-directory", str(folder), *FLOAT32]
    importlib.import_module("comfy.options").enable_args_parsing()
    importlib.import_module("torch._dynamo")  # Triton asks the real driver if it is imported later.
    importlib.import_module("fake_gpu").install()
    assert importlib.import_module("comfy.model_management").get_torch_device().type == "cuda"
    importlib.import_module("comfy_kitchen").registry.disable("cuda")  # Its compiled kernels need the real driver.


def main() -> int:
    options = parse_arguments()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is stopped
    with tempfile.TemporaryDirectory(prefix="distorch-test-gpu-") as temporary:
        folder = (options.keep or pathlib.Path(temporary)).resolve()
        import_comfyui(options.comfyui.resolve(), folder)
        paths = [*HERE.glob("*_cases.py"), *sorted(CLASSES.glob("*_cases.py"))]
        harness, runner, *modules = map(importlib.import_module, ["harness", "runner", *(path.stem for path in paths)])
        return harness.run_all(modules, options, folder, run_case=runner.run_case, start_agents=runner.OneAgent)


if __name__ == "__main__":
    sys.exit(main())
