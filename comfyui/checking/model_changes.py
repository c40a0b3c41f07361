# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the changes of a MODEL that may differ between ComfyUI and a child.

Each find function names one, or returns "".

LoRAs and the noise schedule are data, so both processes compare a digest of them. Patches are code, and cannot be
compared.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import comfy.samplers
import torch

from ..host import provenance, speed
from ..sampling import known_code
from .rounding import Arithmetic

WRAPPER_KEY = "distorch-check"
SAMPLED_VALUES = 16  # of each tensor of a LoRA
MAX_STRENGTH = 2.0  # a stronger LoRA can make a model amplify rounding
MIN_UNQUANTISED_BYTES = 1.5  # for each weight, on average
NEUTRAL_OPTIONS = ("sample_sigmas", "wrappers")  # of transformer_options


@contextlib.contextmanager
def wrapping(patcher: Any, wrappers: Mapping[str, Callable[..., Any]]) -> Iterator[None]:
    """Gives a MODEL an outermost wrapper of each kind. A clone would make ComfyUI load the model again."""
    original = patcher.wrappers
    patcher.wrappers = {
        **original,
        **{kind: {WRAPPER_KEY: [wrapper], **original.get(kind, {})} for kind, wrapper in wrappers.items()},
    }
    try:
        yield
    finally:
        patcher.wrappers = original


def digest_data(patcher: Any, sigma: torch.Tensor) -> str:
    """Returns a digest of the weight patches and the noise schedule of a MODEL that is sampling."""
    schedule = patcher.model.model_sampling
    classes = [cls.__name__ for cls in type(schedule).__mro__]
    numbers = [schedule.timestep(sigma), schedule.percent_to_sigma(0.5), getattr(schedule, "sigma_data", None)]
    return hashlib.sha256(
        repr([classes, _summarise(numbers), _summarise(sorted(patcher.patches.items()))]).encode()
    ).hexdigest()


def _summarise(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return tuple(value.shape), value.flatten()[:: max(1, value.numel() // SAMPLED_VALUES)].float().tolist()
    if isinstance(value, (list, tuple)):
        return list(map(_summarise, value))
    if value is None or isinstance(value, (str, int, float)):
        return value
    return type(value).__name__, _summarise(getattr(value, "weights", None))


def find_patch(patcher: Any, options: Mapping[str, Any]) -> str:
    """Searches a MODEL and the model options of its forward."""
    inner = options.get("transformer_options") or {}
    wrappers = (key for keyed in (inner.get("wrappers") or {}).values() for key, listed in keyed.items() if listed)
    names = [
        *(name for name in ("model_function_wrapper", "context_handler") if name in options),
        *(name for name, value in inner.items() if name not in NEUTRAL_OPTIONS and not _is_empty(value)),
        *(key for key in wrappers if key not in (WRAPPER_KEY, provenance.OWN_WRAPPER, provenance.SHARING_WRAPPER)),
        *(name for name in patcher.object_patches if name != "model_sampling"),
        *patcher.injections,
        *patcher.weight_wrapper_patches,
    ]
    if names:
        return f"a patch of the model ({names[0] or 'a wrapper'})"
    is_strong = any(abs(patch[0]) > MAX_STRENGTH for listed in patcher.patches.values() for patch in listed)
    return f"a LoRA with a strength above {MAX_STRENGTH:g}" if is_strong else ""


def _is_empty(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_is_empty, value.values()))
    return value is None or isinstance(value, (list, tuple)) and not value


def has_rounded_guidance(model: Any, conds: list[Any]) -> bool:
    """Searches a forward's conditions for a guidance value that a BaseModel embeds differently from the cluster's bf16.

    Models embed 1000 times that value in sinusoids. 3.5 gives 3504 in bf16 and 3500 otherwise, which is another input.
    """
    dtype = model.manual_cast_dtype or model.get_dtype()
    for condition in (condition for listed in conds for condition in listed or []):
        value = getattr(condition["model_conds"].get("guidance"), "cond", None)
        if isinstance(value, torch.Tensor) and (1000 * value.to(dtype)).tolist() != (1000 * value.bfloat16()).tolist():
            return True
    return False


def describe_arithmetic(patcher: Any, options: Mapping[str, Any]) -> Arithmetic:
    """ComfyUI rounds a quantised weight again after a LoRA, and may round the activations that it multiplies."""
    model = patcher.model
    kernels = speed.choices(options.get("transformer_options") or {}, compiled=False)
    weight_count = sum(weight.numel() for weight in model.diffusion_model.parameters())
    return Arithmetic(
        is_bf16=(model.manual_cast_dtype or model.get_dtype()) == torch.bfloat16 or "fp16 accumulation" in kernels,
        quantises_attention=not set(kernels).isdisjoint(speed.QUANTISED_ATTENTION),
        rounds_to_8_bits=patcher.model_size() < MIN_UNQUANTISED_BYTES * weight_count,
    )


def count_blocks(model: Any) -> int:
    """Returns the total length of the lists of blocks in a BaseModel."""
    lists = (child for child in model.diffusion_model.children() if isinstance(child, torch.nn.ModuleList))
    return max(1, sum(map(len, lists)))


def find_replaced_code(model: Any) -> str:
    """Searches the code of a BaseModel for that of other packs. That is too slow for ComfyUI's execution thread."""
    around = known_code.find_in_calls(
        [comfy.samplers.calc_cond_batch, model.extra_conds], known_code.list_step_objects(model, [])
    )
    return around or known_code.find_in_modules(model.diffusion_model)
