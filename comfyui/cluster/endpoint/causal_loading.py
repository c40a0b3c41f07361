# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loader's input causal, which marks a WAN as causal although its file lacks the metadata."""

from __future__ import annotations

import json
from typing import Any

from ...errors import ClusterError

FIELD = "causal"  # of the loader and of a spec
STATE = "state"  # the per-step input of a model with caches


def inputs() -> dict[str, Any]:
    """Returns the optional input. It must follow the released ones, because saved values are positional."""
    tooltip = (
        "Turn it on for a WAN that was trained for Sampler AR Video (Self Forcing, Causal Forcing) "
        "if its file is not marked as causal."
    )
    return {FIELD: ("BOOLEAN", {"default": False, "advanced": True, "tooltip": tooltip})}


def is_causal(info: dict[str, Any], spec: dict[str, Any]) -> bool:
    """Returns whether the cluster runs the causal graph for a model's description and a spec."""
    return bool(spec.get(FIELD)) or any(given.get("name") == STATE for given in info.get("inputs") or [])


def mark(metadata: dict[str, str] | None) -> dict[str, str]:
    """Returns a file's metadata with the entry by which ComfyUI recognises a causal WAN."""
    try:
        config = json.loads((metadata or {}).get("config", "{}"))
        config.setdefault("transformer", {})["causal_ar"] = True
    except (AttributeError, TypeError, ValueError) as e:
        raise ClusterError(
            f"the model's metadata key config is invalid ({e}); download the file again", "bad_request"
        ) from None
    return {**(metadata or {}), "config": json.dumps(config)}


def refusal(name: str) -> ClusterError:
    return ClusterError(
        f"{name} cannot be loaded as a causal model, which needs a WAN 2.1 for text to video and a ComfyUI with "
        "Sampler AR Video; turn off the loader's input causal, or update ComfyUI",
        "unsupported",
    )
