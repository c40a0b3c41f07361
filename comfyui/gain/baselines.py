# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Stores the shortest time of each kind of node in ComfyUI alone. The file holds only digests and seconds."""

from __future__ import annotations

import collections
import functools
import json
import logging
import math
import os
import sys

import comfy.model_management
import folder_paths
import torch

from .. import connection
from ..host import private_file
from ..prompts import graph

log = logging.getLogger("distorch")

FILE = "distorch-times.json"  # in ComfyUI's user directory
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
    def _seconds(self) -> dict[str, float]:
        """The most recently measured entry is last."""
        return _read()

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
        known = self._seconds.pop(name, math.inf)
        self._seconds[name] = min(known, seconds)
        self._is_changed |= seconds < known
        if len(self._seconds) > MAX_ENTRIES:
            del self._seconds[next(iter(self._seconds))]

    def save(self) -> None:
        """Writes changes to the file. A ComfyUI without a cluster keeps them in memory."""
        if not self._is_changed or not connection.given():
            return
        self._is_changed, path = False, _find_file()
        try:
            private_file.write(path, json.dumps(self._seconds))
        except OSError as e:
            log.warning(
                "distorch: cannot store the times of ComfyUI alone in %s: %s. "
                "Check its permissions and the free disk space.",
                path,
                e,
            )


def _find_file() -> str:
    return os.path.join(folder_paths.get_user_directory(), FILE)


def _read() -> dict[str, float]:
    try:
        with open(_find_file(), encoding="utf-8") as file:
            stored = dict(json.load(file))
    except FileNotFoundError:
        return {}
    except (OSError, TypeError, ValueError) as e:
        log.warning("distorch: cannot read %s: %s. The next local prompts measure its times again.", _find_file(), e)
        return {}
    return {key: value for key, value in stored.items() if isinstance(value, float) and 0 <= value < math.inf}
