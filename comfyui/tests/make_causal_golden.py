# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Writes the golden cases of causal WAN with ComfyUI's loader, model and sampler.

usage: make_causal_golden.py COMFYUI_DIR model/arch/testdata/golden/wan_causal
"""

from __future__ import annotations

import contextlib
import importlib
import json
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

SIZES = dict(dim=32, ffn_dim=32, num_heads=2, num_layers=2, text_dim=16)
HEIGHT, WIDTH, FRAME_TOKENS = 4, 4, 4
SIGMAS = [1.0, 0.625, 0.0]
MODEL = "framewise/model.safetensors"


class Case:
    """Collects forwards in the format of `distorch verify`."""

    def __init__(self, sink: int, window: int) -> None:
        self.request = {"sink": sink, "window": window}
        self.context = torch.randn(1, 5, SIZES["text_dim"])
        self.tensors = {"in.context": self.context}
        self.forwards: list[dict[str, int]] = []

    def add(self, frame: int, commits: bool, **tensors: torch.Tensor) -> None:
        self.tensors.update(
            {f"forward.{len(self.forwards)}.{name}": t.contiguous().clone() for name, t in tensors.items()}
        )
        self.forwards.append({"frame": frame, "commits": commits})

    def save(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        save_file(self.tensors, folder / "io.safetensors")
        description = {
            "name": f"wan_causal/{folder.name}",
            "model": f"../{MODEL}",
            "architecture": "wan",
            "upstream": {
                "class": "comfy.ldm.wan.ar_model.CausalWanModel",
                "version": importlib.import_module("comfyui_version").__version__,
            },
            "tolerance": {"out.f32": 1e-5, "out.bf16": 2e-2},
            "chunks": {"request": self.request, "forwards": self.forwards},
        }
        lines = ",\n".join(f" {json.dumps(key)}: {json.dumps(value)}" for key, value in description.items())
        (folder / "case.json").write_text("{\n" + lines + "\n}\n")


def write_model(path: Path) -> None:
    import comfy.ops
    from comfy.ldm.wan.ar_model import CausalWanModel

    weights = {}
    for name, t in (
        CausalWanModel(**SIZES, device="meta", operations=comfy.ops.disable_weight_init).state_dict().items()
    ):
        is_scale = t.ndim == 1 and name.endswith(".weight")
        spread = t[0].numel() ** -0.5 if t.ndim in (2, 5) else 0.2
        weights[name] = (torch.randn(t.shape) * spread + is_scale).bfloat16()
    path.parent.mkdir(parents=True, exist_ok=True)
    save_file(
        weights,
        path,
        {"num_heads": str(SIZES["num_heads"]), "config": json.dumps({"transformer": {**SIZES, "causal_ar": True}})},
    )


def draw_latent(frames: int) -> torch.Tensor:
    return torch.randn(1, 16, frames, HEIGHT, WIDTH)


def record_sampler(patcher: Any, frames: int, chunk: int, sink: int, image: torch.Tensor | None = None) -> Case:
    """Records the forwards of the sampler ar_video. Nothing is evicted, so the sink must have no effect."""
    import comfy.sample
    import comfy.samplers

    case, patcher = Case(sink, frames - sink), patcher.clone()
    patcher.model_options["transformer_options"]["ar_config"] = {"initial_latent": image}

    def record(_: Any, args: tuple, kwargs: dict, out: torch.Tensor) -> None:
        case.add(
            kwargs["transformer_options"]["ar_state"]["start_frame"],
            args[1].item() == 0,
            x=args[0],
            timestep=args[1],
            out=out,
        )

    noise, text = draw_latent(frames), [[case.context, {}]]
    sampler = comfy.samplers.ksampler("ar_video", {"num_frame_per_block": chunk})
    with patcher.model.diffusion_model.register_forward_hook(record, with_kwargs=True):
        comfy.sample.sample_custom(
            patcher, noise, 1.0, sampler, torch.tensor(SIGMAS), text, text, noise * 0, disable_pbar=True, seed=frames
        )
    return case


def record_rolling(model: Any, sink: int, window: int, chunks: list[tuple[int, int]]) -> Case:
    """Commits chunks, given as first frame and length, to a rolling cache.

    ComfyUI has no such cache. This reference shares no method with distorch's: it keeps all keys unrotated, and
    presents the retained frames to ComfyUI's model as a new video that begins at frame 0.
    """
    from comfy.ldm.flux.math import apply_rope1

    case, committed = Case(sink, window), 0
    layers = [{"k": block.self_attn.norm_k, "v": block.self_attn.v} for block in model.blocks]
    history: dict[torch.nn.Module, list[torch.Tensor]] = {module: [] for layer in layers for module in layer.values()}

    def record(module: torch.nn.Module, _: Any, out: torch.Tensor) -> None:
        history[module].extend(out.clone().unflatten(2, (model.num_heads, -1)).split(FRAME_TOKENS, 1))

    with contextlib.ExitStack() as hooks:
        for module in history:
            hooks.enter_context(module.register_forward_hook(record))
        for frame, length in chunks:
            retained = [n for n in range(committed) if n < sink or n >= committed - window]
            end = len(retained) * FRAME_TOKENS
            caches = model.init_kv_caches(1, end + length * FRAME_TOKENS, "cpu", torch.float32)
            if retained:
                positions = model.rope_encode(len(retained), HEIGHT, WIDTH, device="cpu", dtype=torch.float32)
                for cache, layer in zip(caches, layers, strict=True):
                    k, v = (torch.cat([history[layer[name]][n] for n in retained], 1) for name in "kv")
                    cache["k"][:, :end], cache["v"][:, :end], cache["end"] = apply_rope1(k, positions), v, end
            x, timestep = draw_latent(length), torch.tensor([250.0])
            out = model.forward_block(
                x,
                timestep.expand(1, length),
                case.context,
                len(retained),
                caches,
                model.init_crossattn_caches(1, "cpu", torch.float32),
            )
            case.add(frame, True, x=x, timestep=timestep, out=out)
            committed += length
    return case


@torch.inference_mode()
def main(comfyui: str, folder: Path) -> None:
    sys.path.insert(0, comfyui)
    sys.argv[1:] = ["--cpu", "--use-pytorch-cross-attention", "--fp32-unet"]
    importlib.import_module("comfy.options").enable_args_parsing()
    import comfy.sd

    torch.manual_seed(1)
    write_model(folder / MODEL)
    patcher = comfy.sd.load_diffusion_model(str(folder / MODEL))
    record_sampler(patcher, frames=3, chunk=1, sink=0).save(folder / "framewise")
    record_sampler(patcher, frames=3, chunk=2, sink=1).save(folder / "remainder")
    record_sampler(patcher, frames=3, chunk=2, sink=2, image=draw_latent(1)).save(folder / "image_to_video")
    model = patcher.model.diffusion_model
    # The second chunk crosses the end of the sink, and the fifth crosses the end of the ring.
    record_rolling(model, 2, 3, [(0, 1), (1, 2), (3, 2), (5, 2), (7, 2), (9, 1)]).save(folder / "rolled")
    # A replay of the sink and the window, where all four bytes of the frame number carry.
    record_rolling(model, 1, 2, [(0, 1), *((0xA1FFFFFE + n, 1) for n in range(4))]).save(folder / "distant")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
