# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""LoRA patches against the shapes of the weights.

A local MODEL skips a patch that does not fit its weight and applies the others. The
cluster refuses an upload with such a patch, so the pack leaves it out first. A control
LoRA widens a weight, and ComfyUI builds the model's input from that weight's shape.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch

from ...comfy_internals.host.merge_code import ADAPTER_WEIGHTS
from .. import inside, lora

if TYPE_CHECKING:
    from ..remote import RemoteModel

log = logging.getLogger("distorch")

HAS_SUBMODULES = "ComfyUI does not patch a parameter of a module that has submodules"

Shape = tuple[int, ...]


def current(remote: RemoteModel, loras: Sequence[lora.LoRA]) -> dict[str, Shape]:
    """Returns the weights' shapes after these LoRAs, by the keys that patches have."""
    return {lora.PREFIX + name: shape for name, shape in {**remote.shapes, **_widened(remote, loras)}.items()}


def _widened(remote: RemoteModel, loras: Sequence[lora.LoRA]) -> dict[str, Shape]:
    """Returns the shapes that LoRAs pad weights to, by ComfyUI's names of the weights."""
    shapes = {p.key: p.reshape for r in loras for p in r.patches if p.reshape}
    return {name: shapes[key] for name, key in remote.names.items() if key in shapes}


def select_applicable(patches: Mapping[Any, Any], shapes: Mapping[str, Shape]) -> dict[Any, Any]:
    """Returns the patches that a local MODEL applies. Logs a warning for each one that it accepts and skips."""
    skipped = find_skipped(patches, shapes)
    for at, reason in skipped.items():
        log.warning(
            "distorch: the patch of %s is skipped, as on a local MODEL: %s",
            at if isinstance(at, str) else at[0],
            reason,
        )
    return {at: value for at, value in patches.items() if at not in skipped}


def find_skipped(patches: Mapping[Any, Any], shapes: Mapping[str, Shape]) -> dict[Any, str]:
    """Returns the reason for each patch that a local MODEL accepts and skips."""
    parents = {name.rsplit(".", depth)[0] for name in shapes for depth in range(2, name.count(".") + 1)}
    skipped = {}
    for at, value in patches.items():
        key, offset = (at, None) if isinstance(at, str) else at[:2]
        reason = None
        if key in shapes and key.rpartition(".")[0] in parents:
            reason = HAS_SUBMODULES
        elif key in shapes:
            reason = _mismatch(value, _narrowed(shapes[key], offset))
        if reason is not None:
            skipped[at] = reason
    return skipped


def _narrowed(shape: Shape, offset: Sequence[int] | None) -> Shape:
    """Returns the shape of the part of a weight that (dimension, first, count) selects."""
    if offset is None:
        return tuple(shape)
    return tuple(offset[2] if dimension == offset[0] else n for dimension, n in enumerate(shape))


def _mismatch(value: Any, shape: Shape) -> str | None:
    """Returns why a patch does not fit a weight. None means that it fits, or that it is of a
    kind that lora.read refuses by name.
    """
    if isinstance(value, tuple):
        kind, data = value if len(value) == 2 else ("diff", value)
        if kind == "diff" and len(data) == 1 and torch.is_tensor(data[0]) and tuple(data[0].shape) != shape:
            return f"its difference is {list(data[0].shape)}, the weight {list(shape)}"
        return None
    roles = ADAPTER_WEIGHTS.get(getattr(value, "name", ""), ())
    parts = {role: part for role, part in zip(roles, getattr(value, "weights", ())) if part is not None}
    if not parts or "reshape" in parts or any(role.startswith("!") for role in parts):
        return None
    if "up" in parts:
        count = _product_size(parts["up"], parts["down"])
    elif "hada_w1_a" in parts:
        count = _product_size(parts["hada_w1_a"], parts["hada_w1_b"])
    else:
        count = math.prod(
            parts[w].numel() if w in parts else _product_size(parts[f"{w}_a"], parts[f"{w}_b"])
            for w in ("lokr_w1", "lokr_w2")
        )
    if count == math.prod(shape):
        return None
    sizes = ", ".join(f"{role} {list(part.shape)}" for role, part in parts.items() if torch.is_tensor(part))
    return f"its {sizes} do not fit the weight {list(shape)}"


def _product_size(up: torch.Tensor, down: torch.Tensor) -> int:
    """Returns the number of elements of up times down, or 0 if their ranks differ."""
    if min(up.dim(), down.dim()) < 2 or math.prod(up.shape[1:]) != down.shape[0]:
        return 0
    return up.shape[0] * math.prod(down.shape[1:])


def widened_concat_cond(remote: RemoteModel, loras: Sequence[lora.LoRA]) -> Callable[..., Any]:
    """Returns a replacement for the BaseModel's concat_cond that sees the widened weights.

    All clones of a MODEL share its modules, so the weights are swapped only during the call.
    """
    shapes = _widened(remote, loras)

    def concat_cond(**kwargs: Any) -> Any:
        model, originals = remote.owner(), []
        assert model is not None, "only the model calls its concat_cond"
        try:
            for name, shape in shapes.items():
                path, _, attribute = name.rpartition(".")
                module = remote.own.get_submodule(path)
                originals.append((module, attribute, getattr(module, attribute)))
                setattr(module, attribute, torch.nn.Parameter(inside.weight(shape, remote.dtype), requires_grad=False))
            return type(model).concat_cond(model, **kwargs)
        finally:
            for module, attribute, parameter in originals:
                setattr(module, attribute, parameter)

    return concat_cond
