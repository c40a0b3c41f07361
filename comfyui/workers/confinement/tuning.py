# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a confined process the kernels that comfy-kitchen has chosen in ComfyUI.

That library chooses its LoRA kernels by timing, and they round differently. It stores its choices in one table for each
kind of GPU, which the confined process can only extend in a copy.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import sys
from typing import Any

VARIABLE = "COMFY_KITCHEN_ADAPTER_TUNE_CACHE"
DEFAULT_FOLDER = "~/.cache/comfy_kitchen/adapters"
TUNER_MODULE = "comfy_kitchen.backends.triton.adapters.tuning"


class Tuning:
    """Create it before the confinement, which points VARIABLE to the folder of the copies."""

    def __init__(self) -> None:
        self._source = pathlib.Path(os.path.expanduser(os.environ.get(VARIABLE) or DEFAULT_FOLDER))
        self._copied: dict[str, bytes] = {}  # By file name.

    def refresh(self) -> None:
        """Copies the tables that have changed, and has the library read them again. Call it between jobs."""
        known = dict(self._copied)
        with contextlib.suppress(OSError):  # The library then times the kernels itself.
            for path in self._source.glob("*.json"):
                if (table := path.read_bytes()) != known.get(path.name):
                    pathlib.Path(os.environ[VARIABLE], path.name).write_bytes(table)
                    self._copied[path.name] = table
        tuner: Any = getattr(sys.modules.get(TUNER_MODULE), "tuner", None)
        if self._copied != known and hasattr(tuner, "reset"):
            tuner.reset()
