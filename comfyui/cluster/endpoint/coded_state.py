# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loaders' input state_bits, which selects the coded state exchange for slow networks."""

from __future__ import annotations

import re
from typing import Any

from ...errors import ClusterError

FIELD = "state_bits"  # of a loader and of a spec
OFF = "off"
CHOICES = (OFF, "4", "3", "2")


def inputs() -> dict[str, Any]:
    """Returns the optional input. It must follow the released ones, because saved values are positional."""
    tooltip = (
        "Lets several PCs share one image or video over a slow network, by sending the model's state in so many bits. "
        "It changes the image slightly, and fewer bits change it more. It does not work with recorded models."
    )
    return {FIELD: (list(CHOICES), {"default": OFF, "advanced": True, "tooltip": tooltip})}


def spec_of(choice: str) -> dict[str, int]:
    """Returns the fields of a spec for the input."""
    if choice not in CHOICES:
        raise ClusterError(f"state_bits {choice!r} is unknown; use off, 4, 3 or 2", "bad_request")
    return {} if choice == OFF else {FIELD: int(choice)}


def describe_obstacle(spec: dict[str, Any], deployment: str = "") -> str:
    """Returns why a model with this spec cannot be recorded, or "". deployment names an operator's deployment."""
    if not spec.get(FIELD):
        return ""
    fix = f"deploy {deployment} without --state-bits" if deployment else "set state_bits to off in the loader"
    return f"it needs a recorded graph, which cannot use state_bits {spec[FIELD]}: {fix}"


def describe_class(numerics_class: str) -> str:
    """Returns the part of an image's line that names the coded state, or "" if the class has none."""
    found = re.search(r"\+state(\d)", numerics_class)
    return f"{found[1]} state bits, which change the output" if found else ""
