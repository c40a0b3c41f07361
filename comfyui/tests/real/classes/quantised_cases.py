# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A WAN whose blocks have quantised weights, for divided.py. ComfyUI's own layers load and multiply them."""

import contextlib
import json
from unittest import mock

import comfy.ops
import comfy.quant_ops
import diffusion_cases
import safetensors.torch
import torch

FP8_MAX = 448


def encode_fp8(weight):
    scale = weight.abs().max() / FP8_MAX
    return {"format": "float8_e4m3fn"}, {"weight": (weight / scale).to(torch.float8_e4m3fn), "weight_scale": scale}


def encode_int8(weight):
    codes, fields = comfy.quant_ops.TensorWiseINT8Layout.quantize(weight, per_channel=True)
    return {"format": "int8_tensorwise"}, {"weight": codes, "weight_scale": fields.scale}


def encode_nvfp4(weight):
    codes, fields = comfy.quant_ops.TensorCoreNVFP4Layout.quantize(weight)
    return {"format": "nvfp4"}, {"weight": codes, "weight_scale": fields.block_scale, "weight_scale_2": fields.scale}


def encode_scaled_nvfp4(weight):
    config, tensors = encode_nvfp4(weight)
    return config, {**tensors, "input_scale": torch.tensor(0.004)}


ENCODERS = {
    "fp8 scaled": encode_fp8,
    "int8": encode_int8,
    "NVFP4 with input scales": encode_scaled_nvfp4,
    "NVFP4 without input scales": encode_nvfp4,
}


def dequantise(tensor):
    return tensor.dequantize() if isinstance(tensor, comfy.quant_ops.QuantizedTensor) else tensor


def multiply_on_cpu(layer, x, weight, bias):
    """Stands for the NVFP4 product, which a CPU lacks. ComfyUI has already quantised both operands."""
    return torch.nn.functional.linear(*map(dequantise, (x, weight)), bias)


class Quantised:
    def __init__(self, kind, is_multiplied):
        """Without is_multiplied, the GPU has no products of that kind, and ComfyUI dequantises the weights."""
        self._model = next(case for case in diffusion_cases.cases() if case.cls == "WAN21_T2V")
        self._encode = ENCODERS[kind]
        self._disabled = set() if is_multiplied else set(comfy.quant_ops.QUANT_ALGOS)
        self.cls = f"{kind}, {'multiplied' if is_multiplied else 'dequantised'}"
        self.file = self._model.file

    def write(self, folder):
        self._model.write(folder)
        path = folder / "diffusion_models" / self.file
        tensors = {name: each.clone() for name, each in safetensors.torch.load_file(path).items()}
        for name in [name for name, each in tensors.items() if name.startswith("blocks.") and each.ndim == 2]:
            config, parts = self._encode(tensors[name].float())
            parts["comfy_quant"] = torch.tensor(list(json.dumps(config).encode()), dtype=torch.uint8)
            tensors.update({name.removesuffix("weight") + key: each.contiguous() for key, each in parts.items()})
        safetensors.torch.save_file(tensors, path)

    @contextlib.contextmanager
    def shrink(self):
        disabling = mock.patch.object(comfy.ops, "get_disabled_quant_formats", return_value=self._disabled)
        with self._model.shrink(), disabling:
            yield

    def run(self, model, during):
        layer = model.model.diffusion_model.blocks[0].ffn[0]
        assert isinstance(layer.weight, comfy.quant_ops.QuantizedTensor), "ComfyUI has not kept the quantised weight"
        assert layer._full_precision_mm == bool(self._disabled)
        lacks_kernel = layer.quant_format == "nvfp4" and not self._disabled
        with mock.patch.object(type(layer), "_forward", multiply_on_cpu) if lacks_kernel else contextlib.nullcontext():
            return self._model.run(model, during)


def cases():
    return [Quantised(kind, is_multiplied) for kind in ENCODERS for is_multiplied in (False, True)]
