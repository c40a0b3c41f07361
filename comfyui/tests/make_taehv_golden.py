# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later
"""Writes the golden cases of TAEHV with ComfyUI's classes. The layers are narrowed to keep the files small.

Usage: PYTHONPATH=$COMFYUI_DIR python make_taehv_golden.py model/arch/testdata/golden/taehv
"""

import json
import sys
from pathlib import Path

import comfy.cli_args
import torch
from safetensors.torch import save_file


def build_decoder(channels: int, widths: list[int]) -> torch.nn.Module:
    """Returns ComfyUI's TAEHV with other widths, and random weights that f16 holds exactly."""
    from comfy.taesd import taehv

    model = taehv.TAEHV(channels)
    layers = model.decoder
    layers[1], layers[22] = taehv.conv(channels, widths[0]), taehv.conv(widths[3], layers[22].out_channels)
    for first, width, following in zip((3, 9, 15), widths, widths[1:]):
        for i in range(first, first + 3):
            layers[i] = taehv.MemBlock(width, width, layers[i].act)
        layers[first + 4] = taehv.TGrow(width, layers[first + 4].stride)
        layers[first + 5] = taehv.conv(width, following, bias=False)
    del model.encoder
    for p in model.parameters():
        p.copy_((torch.randn_like(p) * p[0].numel() ** -0.5 if p.ndim > 1 else torch.rand_like(p) / 4).half())
    return model


def write_case(folder: Path, shape: list[int], widths: list[int], space: str, chunks: list[int]) -> None:
    """ComfyUI decodes the whole video at once. The case divides it into chunks."""
    from comfy.latent_formats import Wan21, Wan22

    torch.manual_seed(1)
    model, x = build_decoder(shape[1], widths), torch.randn(shape)
    model.frames_to_trim = 0
    latent = (Wan22 if shape[1] == 48 else Wan21)().process_out(x) if space == "vae" else x
    last = model.decoder[22]  # Spread the colours over 0..1, with a few outside.
    last.weight.copy_((last.weight / 4 / model.decode(latent).std()).half())
    last.bias.copy_((last.bias + 0.5 - model.decode(latent).mean()).half())
    red, green, blue = (model.decode(latent)[0].clamp(0, 1) * 255).round()
    pixels = (red * 65536 + green * 256 + blue).split([4 * n for n in chunks])
    io = {}
    for i, chunk in enumerate(x.split(chunks, 2)):
        io[f"forward.{i}.x"], io[f"forward.{i}.out"] = chunk.contiguous(), pixels[i].clone()
    folder.mkdir(parents=True, exist_ok=True)
    save_file(
        {k: v.half() for k, v in model.state_dict().items()}, folder / "model.safetensors", {"latent_space": space}
    )
    save_file(io, folder / "io.safetensors")
    case = {
        "name": f"taehv/{folder.name}",
        "model": "model.safetensors",
        "architecture": "taehv",
        "tolerance": {"out": 0.004, "out.bf16": 0.04},  # 1 and 10 of 255 levels
        "chunks": {"forwards": [{"frame": sum(chunks[:i]), "commits": True} for i in range(len(chunks))]},
    }
    (folder / "case.json").write_text(json.dumps(case, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    comfy.cli_args.args.cpu = True
    with torch.no_grad():
        write_case(Path(sys.argv[1], "taew2_1"), [1, 16, 4, 1, 2], [5, 4, 3, 4], "model", [1, 2, 1])
        write_case(Path(sys.argv[1], "lighttaew2_2"), [1, 48, 2, 1, 1], [3, 3, 2, 3], "vae", [1, 1])
