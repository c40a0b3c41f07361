# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later
"""ComfyUI's own forward of a FLUX.1 file, the baseline of the kernel parts of `bench gpu`.

usage: bench_forward.py COMFYUI_DIR [COMFYUI_FLAGS]

Each request is a line of JSON on standard input, and gets one line as its answer. "load" quantises the bf16 file
"source" to "format" with ComfyUI's quantisers, saves it as "target", and loads it as ComfyUI's loader node does. The
requests "inputs", "run" and "output" are those of bench/python/forward.py.
"""

from __future__ import annotations

import importlib
import json
import re
import sys
import time
from pathlib import Path
from typing import Any

QUANTISED_LAYER = re.compile(r"_blocks\.\d+\.(\w+_attn\.(qkv|proj)|\w+_mlp\.\d|linear\d)\.weight$")
INPUT_RANGE = 32.0  # the largest activation that the input scales allow for
INPUT_SCALES = {"float8_e4m3fn": INPUT_RANGE / 448, "nvfp4": INPUT_RANGE / (448 * 6)}


def import_comfyui(folder: str, flags: list[str]) -> Any:
    """Imports ComfyUI with command-line flags. That must precede the import of PyTorch."""
    sys.dont_write_bytecode = True
    sys.path[0], sys.argv[1:] = folder, flags
    importlib.import_module("comfy.options").enable_args_parsing()
    for name in ("cli_args", "model_management", "quant_ops", "sd", "utils"):
        importlib.import_module("comfy." + name)
    return sys.modules["comfy"]


class Baseline:
    """One loaded model. Each public method answers the request of its name."""

    def __init__(self, comfy: Any) -> None:
        self.comfy, self.torch = comfy, importlib.import_module("torch")
        self.device = comfy.model_management.get_torch_device()
        self.model: Any = None
        self.result: Any = None
        self.shapes: dict[str, tuple[int, ...]] = {}
        self.arguments: dict[str, Any] = {}

    def _quantise(self, name: str, weight: Any, layer: dict[str, Any]) -> dict[str, Any]:
        """Returns the tensors in which ComfyUI stores one layer."""
        ops, torch, prefix = self.comfy.quant_ops, self.torch, name.removesuffix("weight")
        options: dict[str, Any] = {"scale": "recalculate"}
        if layer.get("convrot"):
            options = {"per_channel": True, "convrot": True, "convrot_groupsize": layer["convrot_groupsize"]}
        layout = ops.QUANT_ALGOS[layer["format"]]["comfy_tensor_layout"]
        stored = ops.QuantizedTensor.from_float(weight.to(self.device), layout, **options).state_dict(name)
        tensors = {key: value.cpu().contiguous() for key, value in stored.items()}
        if layer["format"] == "mxfp8":
            tensors[name + "_scale"] = tensors[name + "_scale"].view(torch.uint8)
        if layer["format"] in INPUT_SCALES:
            tensors[prefix + "input_scale"] = torch.tensor(INPUT_SCALES[layer["format"]])
        tensors[prefix + "comfy_quant"] = torch.tensor(list(json.dumps(layer).encode()), dtype=torch.uint8)
        return tensors

    def load(self, request: dict[str, Any]) -> dict[str, Any]:
        tensors = self.comfy.utils.load_torch_file(request["source"])
        for name in [name for name in tensors if request["format"] and QUANTISED_LAYER.search(name)]:
            tensors.update(self._quantise(name, tensors[name], request["format"]))
        self.comfy.utils.save_torch_file(tensors, request["target"])
        self.model = self.comfy.sd.load_diffusion_model(request["target"])
        self.comfy.model_management.load_models_gpu([self.model], force_full_load=True)
        self.shapes = {
            "x": (1, 16, request["height"] // 8, request["width"] // 8),
            "context": (1, request["text"], 4096),
            "y": (1, 768),
            "timestep": (1,),
            "guidance": (1,),
        }
        return {"comfyui": importlib.import_module("comfyui_version").__version__}

    def inputs(self, request: dict[str, Any]) -> dict[str, Any]:
        """Reads the inputs. As in a sampler, they stay on the device between steps."""
        for name, shape in self.shapes.items():
            raw = bytearray(Path(request["dir"], name + ".bin").read_bytes())
            dtype = self.torch.float32 if name == "timestep" else self.torch.bfloat16
            value = self.torch.frombuffer(raw, dtype=self.torch.float32).view(shape)
            self.arguments[name] = value.to(self.device, dtype)
        return {}

    def run(self, request: dict[str, Any]) -> dict[str, Any]:
        seconds = []
        for _ in range(request["times"]):
            begin = time.perf_counter()
            self.result = self.model.model.diffusion_model(**self.arguments, transformer_options={}).float().cpu()
            seconds.append(time.perf_counter() - begin)
        return {"seconds": seconds}

    def output(self, request: dict[str, Any]) -> dict[str, Any]:
        Path(request["file"]).write_bytes(self.result.numpy().tobytes())
        return {}


def serve(make: Any) -> None:
    """Answers requests with the methods of make(comfy)."""
    answers, sys.stdout = sys.stdout, sys.stderr  # ComfyUI may print.
    baseline = make(import_comfyui(sys.argv[1], sys.argv[2:]))
    print(json.dumps({"torch": baseline.torch.__version__}), file=answers, flush=True)
    with baseline.torch.inference_mode():
        for line in sys.stdin:
            request = json.loads(line)
            try:
                answer = getattr(baseline, request["op"])(request)
            except Exception as err:  # The benchmark reports it.
                answer = {"error": f"{type(err).__name__}: {err}"}
            print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    serve(Baseline)
