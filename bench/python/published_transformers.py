# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Prints the errors of the coded state and of quantised weights on published transformers, as JSON.

usage: published_transformers.py IMAGE...

The codec is the PyTorch engine's. Hooks do the work of the graph rewrite: they project K and V from the decoded copy.
"""

import json
import runpy
import sys
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy
import torch
import transformers
from PIL import Image
from torch import nn

# Each model's image size, which gives 485 and 197 tokens, and the number of rotations of each image. DINOv2 needs more
# samples: on four images, its error varies by over 10 % between equivalent quantisers.
MODELS = {"facebook/dinov2-small": (308, 4), "google/vit-base-patch16-224": (224, 1)}
STATE_CODEC = runpy.run_path(str(Path(__file__).resolve().parents[2] / "agent/engine/torch/worker/state_codec.py"))


def load_pixels(paths: list[str], size: int, rotations: int) -> torch.Tensor:
    images = numpy.stack([numpy.asarray(Image.open(path).convert("RGB").resize((size, size))) for path in paths])
    pixels = (torch.from_numpy(images).permute(0, 3, 1, 2) / 255 - 0.45) / 0.25
    return torch.cat([pixels.rot90(turns, (2, 3)) for turns in range(rotations)])


def round_to_fp8(weight: torch.Tensor) -> torch.Tensor:
    """Rounds to E4M3 with one scale, as in ComfyUI's scaled fp8 files."""
    scale = weight.abs().max() / torch.finfo(torch.float8_e4m3fn).max
    return (weight / scale).to(torch.float8_e4m3fn).float() * scale


def round_to_four_bits(weight: torch.Tensor) -> torch.Tensor:
    """Rounds to 16 levels with a minimum and a step for every 32 weights, as in GGUF's Q4_1."""
    groups = weight.view(-1, 32)
    low, high = groups.aminmax(dim=1, keepdim=True)
    step = (high - low).clamp_min(1e-12) / 15
    return (((groups - low) / step).round() * step + low).view_as(weight)


def find_blocks(model: nn.Module) -> nn.ModuleList:
    return next(module for module in model.modules() if isinstance(module, nn.ModuleList))


def find_layer(block: nn.Module, *names: str) -> nn.Module:
    """Returns the layer with one of the names, which differ between models and between versions of transformers."""
    for path, layer in block.named_modules():
        if path.rpartition(".")[2] in names:
            return layer
    raise LookupError(f"{type(block).__name__} of transformers {transformers.__version__} has no layer named {names}")


def with_rounded_weights(model: nn.Module, round_weight: Callable[[torch.Tensor], torch.Tensor]) -> nn.Module:
    model = deepcopy(model)
    for layer in find_blocks(model).modules():
        if isinstance(layer, nn.Linear):
            layer.weight.copy_(round_weight(layer.weight))
    return model


def with_coded_state(model: nn.Module, bits: int) -> nn.Module:
    model = deepcopy(model)
    blocks, codec = find_blocks(model), STATE_CODEC["Codec"](model.config.hidden_size, bits, model.device)  # type: ignore[union-attr]
    copy = normalised = torch.empty(0)

    def update_copy(block: nn.Module, args: tuple[torch.Tensor, ...]) -> None:
        nonlocal copy, normalised
        state = args[0]
        if block is blocks[0]:
            copy = state.clone()
        else:
            codes = torch.empty(len(state), STATE_CODEC["count_tiles"](state.shape[1]), codec.words)
            codec.encode(state, copy, codes)
            codec.decode(codes, copy, copy)
        normalised = find_layer(block, "norm1", "layernorm_before")(copy)

    for block in blocks:
        block.register_forward_pre_hook(update_copy)
        for names in (("key", "k_proj"), ("value", "v_proj")):
            find_layer(block, *names).register_forward_pre_hook(lambda *_: (normalised,))
    return model


@torch.no_grad()
def measure_model(name: str, pixels: torch.Tensor) -> dict[str, Any]:
    model = transformers.AutoModel.from_pretrained(name, use_safetensors=True).eval()
    exact = model(pixels, output_hidden_states=True)

    def measure_error(changed: nn.Module) -> float:
        difference = changed(pixels).last_hidden_state - exact.last_hidden_state
        if not difference.any():
            raise RuntimeError(f"the changes to {name} have no effect with transformers {transformers.__version__}")
        return float(difference.norm() / exact.last_hidden_state.norm())

    return {
        "name": name,
        "images": len(pixels),
        "peak": max(float(state.abs().max() / state.abs().median()) for state in exact.hidden_states),
        "fp8": measure_error(with_rounded_weights(model, round_to_fp8)),
        "four_bits": measure_error(with_rounded_weights(model, round_to_four_bits)),
        "coded": {bits: measure_error(with_coded_state(model, bits)) for bits in (2, 3, 4)},
    }


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()  # ViT's file has no weights for the unused pooler.
    transformers.logging.disable_progress_bar()
    print(json.dumps([measure_model(name, load_pixels(sys.argv[1:], *views)) for name, views in MODELS.items()]))
