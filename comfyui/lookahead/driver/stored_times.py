# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the core's measurements in a file. It holds only digests, seconds, and the names and models of GPUs."""

from __future__ import annotations

import json
import logging
import os
from typing import Any

import folder_paths

from ...host import private_file
from ..core.timing.times import MAX_SERIES, Key, StoredTimes

log = logging.getLogger("distorch")

FILE = "distorch-gpu-times.json"  # It is in ComfyUI's user directory.
VERSION = 1
MAX_FILE_BYTES = 4 << 20
MAX_VALUE = 1e6  # In seconds, or as a ratio.


def find_path() -> str:
    return os.path.join(folder_paths.get_user_directory(), FILE)


def read() -> StoredTimes:
    """Returns no times if the file is missing or damaged. They are only a first guess, so nothing is lost."""
    try:
        with open(find_path(), "rb") as file:
            return _parse(json.loads(file.read(MAX_FILE_BYTES)))
    except FileNotFoundError:
        pass
    except (AttributeError, LookupError, OSError, RecursionError, TypeError, ValueError) as error:
        log.warning("distorch: cannot read %s (%r), so the GPUs are measured again", find_path(), error)
    return StoredTimes({}, {})


def write(times: StoredTimes) -> None:
    rows = [[*key, [round(value, 5) for value in values]] for key, values in times.values.items()]
    try:
        private_file.write(find_path(), json.dumps({"version": VERSION, "devices": times.devices, "times": rows}))
    except OSError as error:
        log.warning(
            "distorch: cannot write %s (%s). Make its folder writable to keep the GPUs' times", find_path(), error
        )


def _parse(content: Any) -> StoredTimes:
    if content["version"] != VERSION:
        raise ValueError(f"it has version {content['version']!r}")
    values = {}
    for gpu, work, quantity, numbers in content["times"][-MAX_SERIES:]:
        if not numbers or not all(type(number) in (int, float) and 0 <= number < MAX_VALUE for number in numbers):
            raise ValueError(f"a time of {gpu!r} is invalid")
        values[Key(str(gpu), str(work), str(quantity))] = tuple(map(float, numbers))
    return StoredTimes({str(gpu): str(device) for gpu, device in content["devices"].items()}, values)
