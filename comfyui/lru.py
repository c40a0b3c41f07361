# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's bounded cache."""

from __future__ import annotations

import collections
import math
from collections.abc import Callable
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


class LRU(collections.OrderedDict[K, V]):
    """A dictionary that evicts its least recently used entries. The most recently used one is last. It has no lock.

    An assignment and the method use count as uses. Other reads leave the order as it is.
    """

    def __init__(
        self, max_items: float = math.inf, max_bytes: float = math.inf, count_bytes: Callable[[V], int] | None = None
    ) -> None:
        """max_bytes limits the sum of count_bytes over all values. A larger value empties the cache."""
        super().__init__()
        self.max_items = max_items
        self.max_bytes = max_bytes
        self._count_bytes = count_bytes

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        while len(self) > self.max_items or self._sum_bytes() > self.max_bytes:
            self.popitem(last=False)

    def use(self, key: K) -> V | None:
        """Returns a key's value, which becomes the last to be evicted, or None."""
        if key in self:
            self.move_to_end(key)
        return self.get(key)

    def remove_if(self, is_removed: Callable[[K, V], object]) -> None:
        for key in [key for key, value in self.items() if is_removed(key, value)]:
            del self[key]

    def _sum_bytes(self) -> int:
        return sum(map(self._count_bytes, self.values())) if self._count_bytes else 0
