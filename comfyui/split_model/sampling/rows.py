# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Splits ComfyUI's conditions for a batch into those for each of its rows."""

from __future__ import annotations

import itertools
from typing import Any

import torch

# ComfyUI's classes of conditions whose tensors are repeated or cut to the size of the batch.
TENSOR_CLASSES = ("CONDRegular", "CONDNoiseShape", "CONDCrossAttn", "CONDList")
PADDED_CLASS = "CONDCrossAttn"
CACHE_CLASS = "CONDKVCache"  # a K/V cache of the text and the references, allocated for the whole batch
EXACT_CACHE = "default"  # the cache_dtype of a cache that is not quantised
UNET_CLASS = "UNetModel"
FRAME_COUNT = "num_video_frames"  # of video models whose rows are the frames of one video

Condition = dict[str, Any]


def are_independent(conds: list[Any]) -> bool:
    """Returns whether each row of a batch can be computed alone. Anything unknown keeps the rows together."""
    return _are_divisible(drop_caches(conds))


def are_uniform(conds: list[Any]) -> bool:
    """Returns whether the same conditions fit any part of a batch. ComfyUI slices a longer mask or hint from row 0.

    A K/V cache fits only the whole batch, so call drop_caches first and compute each part with its result.
    """
    conditions = [condition for listed in conds for condition in listed or []]
    values = [condition.get("mask") for condition in conditions]
    values += [value.cond for condition in conditions for value in (condition.get("model_conds") or {}).values()]
    members = (member for value in values for member in (value if isinstance(value, list) else [value]))
    return _are_divisible(conds) and all(len(member) == 1 for member in members if torch.is_tensor(member))


def drop_caches(conds: list[Any]) -> list[Any]:
    """Returns the conditions without the K/V caches that a part of the batch can do without.

    The model then computes the cached tokens in every step, which costs little for a text. A cache stays if it also
    holds reference images, or if it is quantised and so changes the result.
    """
    return [listed and [_drop_cache(condition) for condition in listed] for listed in conds]


def _drop_cache(condition: Condition) -> Condition:
    values = condition.get("model_conds") or {}
    kept = {name: value for name, value in values.items() if not _is_exact_cache(value)}
    return condition if len(kept) == len(values) or "ref_latents" in values else {**condition, "model_conds": kept}


def _is_exact_cache(value: Any) -> bool:
    slots = value.cond.values() if type(value).__name__ == CACHE_CLASS else ()  # one for each device
    return bool(slots) and all(getattr(slot, "cache_dtype", None) == EXACT_CACHE for slot in slots)


def depend_on_padding(model: Any, conds: list[Any]) -> bool:
    """Returns whether a condition gives another result alone than in ComfyUI's batch, which repeats a shorter text.

    That repetition changes nothing for a UNet, whose text has an attention of its own.
    """
    if type(getattr(model, "diffusion_model", None)).__name__ == UNET_CLASS:
        return False
    named = (item for listed in conds for each in listed or [] for item in (each.get("model_conds") or {}).items())
    texts = [(name, value) for name, value in named if type(value).__name__ == PADDED_CLASS]
    pairs = ((a, b) for (name, a), (other, b) in itertools.combinations(texts, 2) if name == other)
    return any(a.cond.shape[1] != b.cond.shape[1] and a.can_concat(b) for a, b in pairs)


def count_hint_rows(conds: list[Any]) -> int:
    """Returns the most images that a ControlNet of the conditions has, or 0."""
    counts = [0]
    for control in (condition.get("control") for listed in conds for condition in listed or []):
        while control is not None:
            counts += [len(hint) for hint in _list_hints(control) if isinstance(hint, torch.Tensor)]
            control = getattr(control, "previous_controlnet", None)
    return max(counts)


def _list_hints(control: Any) -> list[Any]:
    return [getattr(control, "cond_hint_original", None), *getattr(control, "extra_concat_orig", ())]


def select(conds: list[Any], row: int) -> list[Any]:
    """Returns the conditions for a batch that consists of one row. are_independent must hold."""
    return [listed and [_select_condition(condition, row) for condition in listed] for listed in drop_caches(conds)]


def row_of(tensor: torch.Tensor, row: int) -> torch.Tensor:
    """Returns one row of a tensor that ComfyUI would repeat to the size of the batch."""
    return tensor if tensor.shape[0] == 1 else tensor[row % tensor.shape[0]].unsqueeze(0).clone()


def _are_divisible(conds: list[Any]) -> bool:
    return all(_is_divisible(condition) for listed in conds for condition in listed or [])


def _is_divisible(condition: Condition) -> bool:
    values = condition.get("model_conds") or {}
    return (
        FRAME_COUNT not in values and all(map(_is_known, values.values())) and _has_one_hint(condition.get("control"))
    )


def _is_known(value: Any) -> bool:
    name = type(value).__name__
    if name == "CONDConstant":
        return value.cond is None or isinstance(value.cond, (bool, int, float, str))
    tensors = value.cond if name == "CONDList" else [getattr(value, "cond", None)]
    return name in TENSOR_CLASSES and all(isinstance(t, torch.Tensor) and t.dim() > 0 for t in tensors)


def _has_one_hint(control: Any) -> bool:
    """Returns whether a chain of ControlNets gives all rows the same images. They cache them for one batch."""
    while control is not None:
        if not all(isinstance(hint, torch.Tensor) and hint.shape[0] == 1 for hint in _list_hints(control)):
            return False
        control = getattr(control, "previous_controlnet", None)
    return True


def _select_condition(condition: Condition, row: int) -> Condition:
    selected = {**condition, "model_conds": {k: _select_value(v, row) for k, v in condition["model_conds"].items()}}
    if "mask" in condition:
        selected["mask"] = row_of(condition["mask"], row)
    return selected


def _select_value(value: Any, row: int) -> Any:
    if isinstance(value.cond, list):
        return type(value)([row_of(t, row) for t in value.cond])
    return type(value)(row_of(value.cond, row)) if torch.is_tensor(value.cond) else value
