# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes ComfyUI run the loader again after a node has modified its MODEL in place.

ComfyUI caches the loader's output, and all clones of a MODEL share its modules. A change
to them would outlive the node that made it, and later prompts would lose the hand-written graph too.
Undoing the change is not safe, because ComfyUI also caches the output of that node, which
would then sample without its effect. So the loader's IS_CHANGED includes a counter. When
it rises, ComfyUI builds a clean MODEL and runs the nodes behind the loader again.
"""

from __future__ import annotations

import collections
import weakref
from typing import Any


class Generations:
    """A counter for each entry of the loader's menu. Only ComfyUI's execution thread uses it."""

    def __init__(self) -> None:
        self._models: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._counts: collections.Counter[str] = collections.Counter()

    def track(self, choice: str, forms: Any) -> None:
        """Remembers the Forms of the MODEL that the loader built for a menu entry, without keeping them alive."""
        if forms.remote is not None:
            self._models[forms] = choice

    def current(self, choice: str) -> int:
        """Returns how many MODELs of a menu entry have been modified or refused so far."""
        for forms, loaded_as in list(self._models.items()):
            if loaded_as == choice and (forms.refused or forms.watch.changes()):
                del self._models[forms]
                self._counts[choice] += 1
        return self._counts[choice]
