# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the results that functools.lru_cache and functools.cache keep.

Python offers them only to the garbage collector. A cache with a size refers to its class, and then to a key, a result
and the class of a link for each entry. A cache without a size refers to a dictionary of its entries.
"""

from __future__ import annotations

import functools
import gc
from typing import Any

WRAPPER = functools._lru_cache_wrapper


def list_entries(memo: Any) -> list[tuple[Any, Any]]:
    """Returns the arguments and the result of each cached call. memo is a WRAPPER."""
    referents = gc.get_referents(memo)
    end = max(index for index, each in enumerate(referents) if each is memo.__wrapped__) - 1
    if memo.cache_info().maxsize is None:
        entries = list(referents[end].items())
    else:
        entries = list(zip(referents[1:end:3], referents[2:end:3], strict=True))
    return [(_remove_mark(key), result) for key, result in entries]


def _remove_mark(key: Any) -> Any:
    """A plain object separates the keywords from the other arguments."""
    return ["*" if type(part) is object else part for part in key] if type(key) is tuple else key
