# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later
"""Prints placement/planner/unetsizes.go: the sizes and work of the blocks of SDXL and SD 1.5.

    PYTHON comfyui/tests/unet_sizes.py COMFYUI_DIR | sed -n '/^.. Copyright/,$p' | gofmt >placement/planner/unetsizes.go

It builds ComfyUI's own U-Net on PyTorch's meta device, and traces one forward of one condition.
"""

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

sys.path.insert(0, sys.argv.pop())
sys.argv += ["--cpu", "--use-pytorch-cross-attention"]
import comfy.options  # noqa: E402

comfy.options.enable_args_parsing()
import comfy.ops  # noqa: E402
import comfyui_version  # noqa: E402
from comfy.ldm.modules.diffusionmodules import openaimodel  # noqa: E402

TEXT_TOKENS = 77
COMMON = {
    "image_size": 32,
    "in_channels": 4,
    "out_channels": 4,
    "model_channels": 320,
    "use_spatial_transformer": True,
    "legacy": False,
}
SDXL = {
    "num_classes": "sequential", "adm_in_channels": 2816, "context_dim": 2048, "num_head_channels": 64,
    "use_linear_in_transformer": True, "num_res_blocks": [2, 2, 2], "channel_mult": [1, 2, 4],
    "transformer_depth": [0, 0, 2, 2, 10, 10], "transformer_depth_middle": 10,
    "transformer_depth_output": [0, 0, 0, 2, 2, 2, 10, 10, 10],
}  # fmt: skip
SD15 = {
    "context_dim": 768, "num_heads": 8, "num_res_blocks": [2, 2, 2, 2], "channel_mult": [1, 2, 4, 4],
    "transformer_depth": [1, 1, 1, 1, 1, 1, 0, 0], "transformer_depth_middle": 1,
    "transformer_depth_output": [1] * 9 + [0] * 3,
}  # fmt: skip


@dataclass
class Block:
    """The counts of one of the U-Net's top-level blocks."""

    name: str
    parameters: int
    linear: int = 0  # FLOPs that grow with the pixels
    attention: int = 0  # FLOPs of self-attention
    elementwise: int = 0  # elements that other operations read and write
    largest: int = 0  # elements of the largest result
    boundary: int = 0  # elements of its result and of the skip connections that are still needed
    operations: int = 0


class Trace(TorchDispatchMode):
    """Adds every operation to the current block."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.block = Block("embeddings", 0)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, block = func.overloadpacket.__name__, self.block
        block.operations += 1
        if name == "scaled_dot_product_attention":
            keys = args[1].shape[-2]
            if keys == TEXT_TOKENS:
                block.linear += 4 * args[0].numel() * keys
            else:
                block.attention += 4 * args[0].numel() * keys
            return torch.empty_like(args[0])
        out = func(*args, **(kwargs or {}))
        read, written = ([t for t in tree_leaves(values) if isinstance(t, torch.Tensor)] for values in (args, out))
        if name in ("conv2d", "convolution", "linear"):
            block.linear += 2 * out.numel() * math.prod(args[1].shape[1:])
        elif name.endswith("_") or not any(w.untyped_storage() is r.untyped_storage() for w in written for r in read):
            block.elementwise += sum(t.numel() for t in read + written)
        block.largest = max([block.largest, *(t.numel() for t in written)])
        return out


def trace_blocks(config: dict[str, Any], side: int) -> tuple[list[Block], int]:
    """Returns the blocks of a U-Net at a square size in pixels, and the number of its other parameters."""
    model = openaimodel.UNetModel(
        **COMMON, **config, dtype=torch.float16, device="meta", operations=comfy.ops.disable_weight_init
    )
    names = {module: name for name, module in model.named_modules()}
    trace, blocks, skips = Trace(), [], []
    forward: Callable[..., torch.Tensor] = openaimodel.forward_timestep_embed

    def traced(module: torch.nn.Module, *args: Any, **kwargs: Any) -> torch.Tensor:
        trace.block = Block(names[module], sum(p.numel() for p in module.parameters()))
        blocks.append(trace.block)
        out = forward(module, *args, **kwargs)
        if names[module].startswith("output"):
            skips.pop()
        trace.block.boundary = out.numel() + sum(skips)
        if names[module].startswith("input"):
            skips.append(out.numel())
        return out

    def empty(*shape: int) -> torch.Tensor:
        return torch.empty(shape, dtype=torch.float16, device="meta")

    vector = empty(1, config["adm_in_channels"]) if "adm_in_channels" in config else None
    openaimodel.forward_timestep_embed = traced
    with torch.inference_mode(), trace:
        model(empty(1, 4, side // 8, side // 8), empty(1), empty(1, TEXT_TOKENS, config["context_dim"]), vector)
    openaimodel.forward_timestep_embed = forward
    return blocks, sum(p.numel() for p in model.parameters()) - sum(b.parameters for b in blocks)


def main() -> None:
    """Prints the Go file."""
    lines = ["// Copyright The distorch authors.", "// SPDX-License-Identifier: Apache-2.0", ""]
    lines += [
        f"// Code generated by comfyui/tests/unet_sizes.py from ComfyUI {comfyui_version.__version__}. DO NOT EDIT.",
        "",
        "package planner",
    ]
    for name, config, side in (("sdxlSizes", SDXL, 1024), ("sd15Sizes", SD15, 512)):
        blocks, others = trace_blocks(config, side)
        lines += ["", f"func {name}() unetSizes {{"]
        lines += [
            f"return unetSizes{{side: {side}, context: {TEXT_TOKENS} * {config['context_dim']}, "
            f"otherParameters: {others}, blocks: []unetBlock{{"
        ]
        lines += [
            f'{{"{b.name}", {b.parameters}, {b.linear}, {b.attention}, {b.elementwise}, '
            f'{b.largest}, {b.boundary}, {b.operations}}},'
            for b in blocks
        ]
        lines += ["}}", "}"]
    sys.stdout.write("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
