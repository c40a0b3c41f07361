# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later
"""Writes the golden case of 3-bit and 5-bit layers with comfy-kitchen's quantisation and dequantisation.

Usage: python make_quantised_golden.py model/arch/testdata/golden/quantised/layers-w3-w5
"""

import importlib.metadata
import json
import sys
from pathlib import Path

import torch
from comfy_kitchen.backends.eager import w4a8_int8 as kitchen
from safetensors.torch import save_file

ROWS, COLUMNS = 2, 512
# Each layer has its bits, the columns with one scale, the columns that are rotated together, and the scales' dtype.
LAYERS = {
    "w3": (3, 16, 256, torch.float8_e4m3fn),
    "w3_f32_scales": (3, 32, 64, torch.float32),
    "w5": (5, 16, 256, torch.float8_e4m3fn),
    "w5_h64": (5, 32, 64, torch.float8_e4m3fn),
    "w5_h16": (5, 64, 16, torch.float8_e4m3fn),
    "w5_f32_scales": (5, 16, 256, torch.float32),
}


def main(folder: Path) -> None:
    torch.manual_seed(1)
    x = torch.randn(1, COLUMNS)
    model, io = {}, {"in.x": x}
    for name, (bits, group, rotated, dtype) in LAYERS.items():
        packed, relative, channel, _, book = kitchen.quantize_w4a8_int8_weight(
            torch.randn(ROWS, COLUMNS), group, rotated, scale_dtype=dtype, bits=bits
        )
        described = {"format": f"w{bits}a8_int8", "group_size": group, "convrot_groupsize": rotated}
        stored = {"weight": packed, "weight_s_rel": relative, "weight_s_channel": channel, "weight_codebook": book}
        stored["comfy_quant"] = torch.tensor(list(json.dumps(described).encode()), dtype=torch.uint8)
        model.update({f"{name}.{kind}": t.contiguous().clone() for kind, t in stored.items() if t is not None})
        # The rotation is exact in float64, so this weight is rounded once. Kitchen's float32 weight gives the output.
        codes = kitchen._dequant_int4_grouped_to_int8(packed, relative, book, group).double()
        io[f"weight.{name}"] = (kitchen.rotate_int8_convrot_weight(codes, rotated) * channel[:, None]).float()
        weight = kitchen.dequantize_w4a8_int8_weight(packed, relative, channel, book, None, group, rotated, x.dtype)
        io[f"out.f32.{name}"] = (x.double() @ weight.double().T).float()
    case = {
        "name": f"quantised/{folder.name}",
        "model": "model.safetensors",
        "exercises": "w3a8_int8 and w5a8_int8, with several group sizes and both dtypes of scales",
        "upstream": {name: importlib.metadata.version(name) for name in ("comfy-kitchen", "torch")},
        "tolerance": {"weight": 0, "out.f32": 1e-5},
    }
    folder.mkdir(parents=True, exist_ok=True)
    save_file(model, folder / "model.safetensors")
    save_file(io, folder / "io.safetensors")
    (folder / "case.json").write_text(json.dumps(case, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
