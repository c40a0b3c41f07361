# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Test nodes that change a MODEL or a CONDITIONING in the ways that popular node packs do."""

from __future__ import annotations

from typing import Any

import comfy.ldm.modules.attention as attention
import node_helpers
import torch
from comfy_api.torch_helpers import set_torch_compile_wrapper


def compile_blocks(model: Any) -> None:
    blocks = model.get_model_object("diffusion_model").double_blocks
    keys = [f"diffusion_model.double_blocks.{i}" for i in range(len(blocks))]
    set_torch_compile_wrapper(model=model, keys=keys, backend="inductor")


def override_kernel(model: Any) -> None:
    kernel = attention.attention_split

    def override(func: Any, *args: Any, **kwargs: Any) -> Any:
        return kernel.__wrapped__(*args, **kwargs)

    model.model_options["transformer_options"]["optimized_attention_override"] = override


def override_formula(model: Any) -> None:
    def doubled(func: Any, *args: Any, **kwargs: Any) -> Any:
        return 2 * func(*args, **kwargs)

    model.model_options["transformer_options"]["optimized_attention_override"] = doubled


def accumulate_in_fp16(model: Any) -> None:
    matmul = torch.backends.cuda.matmul
    model.add_callback("on_pre_run", lambda _: setattr(matmul, "allow_fp16_accumulation", True))
    model.add_callback("on_cleanup", lambda _: setattr(matmul, "allow_fp16_accumulation", False))


def replace_forward_in_place(model: Any) -> None:
    block = model.get_model_object("diffusion_model").double_blocks[0]
    block.forward = lambda img, txt, **kwargs: (img, txt)


CHANGES = {
    f.__name__: f
    for f in (compile_blocks, override_kernel, override_formula, accumulate_in_fp16, replace_forward_in_place)
}


class Change:
    """Applies one of CHANGES to a clone of the MODEL."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("MODEL",), "apply", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"model": ("MODEL",), "change": (list(CHANGES),)}}

    def apply(self, model: Any, change: str) -> tuple[Any]:
        clone = model.clone()
        CHANGES[change](clone)
        return (clone,)


class Option:
    """Sets an option of a CONDITIONING to a text, or to None if the text is empty."""

    RETURN_TYPES, FUNCTION, CATEGORY = ("CONDITIONING",), "apply", "distorch/test"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"conditioning": ("CONDITIONING",), "name": ("STRING", {}), "value": ("STRING", {})}}

    def apply(self, conditioning: Any, name: str, value: str) -> tuple[Any]:
        return (node_helpers.conditioning_set_values(conditioning, {name: value or None}),)


NODES = {"DistorchTestChange": Change, "DistorchTestOption": Option}
