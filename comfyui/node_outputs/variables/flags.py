# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares ComfyUI's flags, which a pack may change after a worker has got them at its start.

A worker has its own values for some of them, such as the preview method. So it reports those that ComfyUI has sent.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

PREFIX = "comfy.cli_args:args."  # Of a label.
FAST = "fast"  # Its value is a collection of features.


def find_arguments() -> Any:
    return sys.modules["comfy.cli_args"].args


def describe(sent: Mapping[str, Any]) -> dict[str, str]:
    """Returns a worker's report by label. sent has the flags that ComfyUI had when this worker started."""
    switches = {PREFIX + name: str(value) for name, value in sent.items() if type(value) is bool}
    return {**switches, PREFIX + FAST: read(PREFIX + FAST)}


def read(label: str) -> str:
    """Returns this process's value. A guest may ask for any flag, so a text counts as off."""
    name = label.removeprefix(PREFIX)
    value = vars(find_arguments()).get(name)
    if name == FAST:
        return " ".join(sorted(str(getattr(feature, "value", feature)) for feature in value or ()))
    return str(value is True)
