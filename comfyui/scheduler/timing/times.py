# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A table of the latest measurements by GPU, work and quantity. The driver stores it across restarts."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple, cast

from ...lru import LRU

MAX_SERIES = 4000


class Key(NamedTuple):
    gpu: str
    work: str  # Identifies a model, or a model with a size.
    quantity: str


class StoredTimes(NamedTuple):
    devices: Mapping[str, str]  # By GPU: the hardware that was measured.
    values: Mapping[Key, tuple[float, ...]]


@dataclasses.dataclass(frozen=True)
class Series:
    """The latest values of one quantity. The lowest counts, because a disturbance can only make work slower."""

    values: tuple[float, ...]  # The oldest is first.
    time: float = -math.inf  # Of the latest value. It is -inf if an earlier process has measured it.
    source: object = None  # The prompt that gave the latest value.
    is_lasting: bool = True  # It stays valid after a restart.

    @functools.cached_property
    def best(self) -> float:
        return min(self.values)

    @property
    def is_stored(self) -> bool:
        return self.time == -math.inf


class Times:
    def __init__(self) -> None:
        self.has_changed = False  # Since the last call of export.
        self._devices: dict[str, str] = {}
        self._series: LRU[Key, Series] = LRU(MAX_SERIES)

    def find(self, gpu: str, work: str, quantity: str) -> Series | None:
        """A tick calls it a hundred times, and a plain tuple is much cheaper to make than an equal Key."""
        return self._series.get(cast(Key, (gpu, work, quantity)))

    def add(self, key: Key, measured: Series, max_values: int) -> None:
        """Appends a value. It replaces the stored ones, and an earlier one of the same source."""
        known = self._series.get(key)
        earlier: tuple[float, ...] = ()
        if known is not None and not known.is_stored:
            earlier = known.values[:-1] if known.source is measured.source else known.values
        values = (*earlier, *measured.values)[-max_values:]
        self._series[key] = Series(values, measured.time, measured.source, measured.is_lasting)
        self.has_changed |= measured.is_lasting

    def distrust(self, key: Key) -> None:
        """Treats a series like a stored one: it still gives forecasts, and the next value replaces it."""
        if key in self._series:
            self._series[key] = dataclasses.replace(self._series[key], time=-math.inf)

    def forget(self, is_outdated: Callable[[Key], bool]) -> None:
        self._series.remove_if(lambda key, _: is_outdated(key))

    def set_device(self, gpu: str, device: str) -> bool:
        """Forgets the times of a GPU if its name now means other hardware, and then returns True."""
        is_replaced = self._devices.get(gpu, device) != device
        if is_replaced:
            self.forget(lambda key: key.gpu == gpu)
        self._devices[gpu] = device
        return is_replaced

    def restore(self, stored: StoredTimes) -> None:
        """Keeps the measurements and devices that this process has already seen."""
        valid = {gpu for gpu, device in stored.devices.items() if self._devices.setdefault(gpu, device) == device}
        restored = {key: Series(values) for key, values in stored.values.items() if key.gpu in valid}
        self._series.update({**restored, **self._series})

    def export(self) -> StoredTimes:
        self.has_changed = False
        values = {key: series.values for key, series in self._series.items() if series.is_lasting}
        gpus = {key.gpu for key in values}
        return StoredTimes({gpu: device for gpu, device in self._devices.items() if gpu in gpus}, values)
