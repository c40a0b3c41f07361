# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A custom node with which `bench evening` saves the result of a text encoder."""

from __future__ import annotations

from typing import Any

import torch


class ConditioningToLatent:
    RETURN_TYPES, FUNCTION = ("LATENT",), "convert"

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"conditioning": ("CONDITIONING",)}}

    def convert(self, conditioning: list[Any]) -> tuple[dict[str, torch.Tensor]]:
        ((tokens, extras),) = conditioning
        values = [t.float().flatten() for t in (tokens, extras.get("pooled_output")) if t is not None]
        return ({"samples": torch.cat(values)},)


NODE_CLASS_MAPPINGS = {"ConditioningToLatent": ConditioningToLatent}
