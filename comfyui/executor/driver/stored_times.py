# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the core's measurements in a file. It holds only digests, seconds, and the names and models of GPUs."""

from __future__ import annotations

from typing import Any

from ...comfy_internals.host.json_file import JsonFile
from ...scheduler.timing.times import MAX_SERIES, Key, StoredTimes

FILE = JsonFile("distorch-gpu-times.json", "the GPUs' times")
MAX_VALUE = 1e6  # It limits both stored seconds and stored ratios.


def read() -> StoredTimes:
    """Returns no times if the file is missing or damaged. They are only a first guess, so nothing is lost."""
    return FILE.read(_parse) or StoredTimes({}, {})


def write(times: StoredTimes) -> None:
    rows = [[*key, [round(value, 5) for value in values]] for key, values in times.values.items()]
    FILE.write({"devices": times.devices, "times": rows})


def _parse(content: Any) -> StoredTimes:
    values = {}
    for gpu, work, quantity, numbers in content["times"][-MAX_SERIES:]:
        if not numbers or not all(type(number) in (int, float) and 0 <= number < MAX_VALUE for number in numbers):
            raise ValueError(f"a time of {gpu!r} is invalid")
        values[Key(str(gpu), str(work), str(quantity))] = tuple(map(float, numbers))
    return StoredTimes({str(gpu): str(device) for gpu, device in content["devices"].items()}, values)
