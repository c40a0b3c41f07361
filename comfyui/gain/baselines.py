# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores the shortest time of each kind of node in ComfyUI alone. The file holds only digests and seconds."""

from __future__ import annotations

import collections
import functools
import math
import sys
from typing import Any

import comfy.model_management
import torch

from ..cluster import connection
from ..comfy_internals.host.json_file import JsonFile
from ..lru import LRU
from ..prompts import graph

FILE = JsonFile("distorch-times.json", "the times of ComfyUI alone")
MAX_ENTRIES = 2000


def describe_setup() -> list[str]:
    """Returns the GPU, versions and flags, which all change ComfyUI's speed."""
    device = comfy.model_management.get_torch_device()
    read_name = getattr(getattr(torch, device.type, None), "get_device_name", str)
    version = getattr(sys.modules.get("comfyui_version"), "__version__", "")
    return [
        str(read_name(device)),
        str(torch.__version__),
        version,
        *sorted(flag for flag in sys.argv if flag.startswith("--")),
    ]


class Baselines:
    """Keeps minima, so that a prompt that ran beside a game or a child process cannot raise a baseline."""

    def __init__(self) -> None:
        self._is_changed = False
        self._first_runs: collections.deque[str] = collections.deque(maxlen=MAX_ENTRIES)

    @functools.cached_property
    def _seconds(self) -> LRU[str, float]:
        seconds: LRU[str, float] = LRU(MAX_ENTRIES)
        seconds.update(FILE.read(_parse) or {})
        return seconds

    @functools.cached_property
    def _setup(self) -> list[str]:
        return describe_setup()

    def find(self, key: str) -> float | None:
        return self._seconds.get(graph.digest([self._setup, key]))

    def note_run(self, key: str) -> bool:
        """Returns whether this process has run the same work before. A first run may patch or compile the model."""
        if not (is_repeated := key in self._first_runs):
            self._first_runs.append(key)
        return is_repeated

    def add(self, key: str, seconds: float) -> None:
        name = graph.digest([self._setup, key])
        known = self._seconds.get(name, math.inf)
        self._seconds[name] = min(known, seconds)
        self._is_changed |= seconds < known

    def save(self) -> None:
        """Writes changes to the file. A ComfyUI without a cluster keeps them in memory."""
        if not self._is_changed or not connection.given():
            return
        self._is_changed = False
        FILE.write({"seconds": self._seconds})


def _parse(content: dict[str, Any]) -> dict[str, float]:
    stored = dict(content["seconds"])
    return {key: value for key, value in stored.items() if isinstance(value, float) and 0 <= value < math.inf}
