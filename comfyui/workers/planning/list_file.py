# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the lines of distorch-lookahead.txt that have no effect."""

from __future__ import annotations

import functools

import nodes

from . import catalog


@functools.lru_cache(maxsize=1)
def list_unknown_entries(listed: frozenset[str]) -> list[str]:
    """Returns the entries that match no node class and no pack. Call it only after ComfyUI has imported its packs."""
    if not listed:
        return []
    known = {*nodes.NODE_CLASS_MAPPINGS, *map(catalog.name_pack, catalog.list_packs())}
    known.update(map(catalog.find_class_pack, list(nodes.NODE_CLASS_MAPPINGS.values())))
    return sorted(listed - {mark + name.lower() for name in known for mark in ("", catalog.EXCLUSION_MARK)})
