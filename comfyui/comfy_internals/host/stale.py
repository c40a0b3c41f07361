# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes ComfyUI run a loader again after a node has modified its output in place.

ComfyUI caches the loader's output, and all clones of a MODEL share its modules. A change
to them would outlive the node that made it, and later prompts would lose the hand-written graph too.
Undoing the change is not safe, because ComfyUI also caches the output of that node, which
would then sample without its effect. So the loader's IS_CHANGED includes a counter. When
it rises, ComfyUI builds a clean MODEL and runs the nodes behind the loader again.
"Run on the cluster" counts the models whose weights have changed after their upload.
"""

from __future__ import annotations

import collections
import threading
import weakref
from collections.abc import Callable
from typing import Any


class Generations:
    """Counts the stale outputs of a node class by key, such as the entry of a loader's menu."""

    def __init__(self, is_stale: Callable[[Any], object]) -> None:
        """is_stale takes a tracked object, on the thread that calls current."""
        self._is_stale, self._lock = is_stale, threading.Lock()
        self._tracked: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._counts: collections.Counter[str] = collections.Counter()

    def track(self, key: str, state: Any) -> None:
        """Remembers an object that lives as long as an output, without keeping it alive."""
        with self._lock:
            self._tracked[state] = key

    def current(self, key: str) -> int:
        """Returns how many outputs of a key have become stale so far."""
        with self._lock:
            for state, tracked_as in list(self._tracked.items()):
                if tracked_as == key and self._is_stale(state):
                    del self._tracked[state]
                    self._counts[key] += 1
            return self._counts[key]
