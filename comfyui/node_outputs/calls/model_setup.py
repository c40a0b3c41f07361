# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes a MODEL during a forward, so that a check can tell a wrong GPU from another model.

LoRAs, the noise schedule and the conditioning are data, so both processes compare digests of them. Patches are code,
and cannot be compared.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from ...comfy_internals.host import provenance

WRAPPER_KEY = "distorch-check"
SAMPLED_VALUES = 16  # of each tensor
MAX_STRENGTH = 2.0  # a stronger LoRA can make a model amplify rounding
NEUTRAL_OPTIONS = ("sample_sigmas", "wrappers")  # of transformer_options


@contextlib.contextmanager
def wrapping(patcher: Any, wrappers: Mapping[str, Callable[..., Any]]) -> Iterator[None]:
    """Gives a MODEL an outermost wrapper of each kind. A clone would make ComfyUI load the model again."""
    original = patcher.wrappers
    added = {
        kind: {WRAPPER_KEY: [], **original.get(kind, {})} | {WRAPPER_KEY: [wrapper, *_list_own(original, kind)]}
        for kind, wrapper in wrappers.items()
    }
    patcher.wrappers = {**original, **added}
    try:
        yield
    finally:
        patcher.wrappers = original


def _list_own(wrappers: Mapping[str, Any], kind: str) -> list[Any]:
    """Several checks may record the same forward."""
    return list(wrappers.get(kind, {}).get(WRAPPER_KEY, ()))


def digest_data(patcher: Any, sigma: torch.Tensor) -> str:
    """Returns a digest of the weight patches and the noise schedule of a MODEL that is sampling."""
    schedule = patcher.model.model_sampling
    classes = [cls.__name__ for cls in type(schedule).__mro__]
    numbers = [schedule.timestep(sigma), schedule.percent_to_sigma(0.5), getattr(schedule, "sigma_data", None)]
    return digest_values([classes, numbers, sorted(patcher.patches.items())])


def digest_values(value: Any) -> str:
    """It covers only a sample of each tensor."""
    return hashlib.sha256(repr(_summarise(value)).encode()).hexdigest()


def _summarise(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return tuple(value.shape), value.flatten()[:: max(1, value.numel() // SAMPLED_VALUES)].float().tolist()
    if isinstance(value, dict):
        return {name: _summarise(each) for name, each in value.items() if name != "uuid"}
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
