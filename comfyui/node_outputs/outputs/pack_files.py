# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the files that a pack has not found in its own folder, such as optional settings, between two PCs."""

from __future__ import annotations

import os
from collections.abc import Iterable

from ..variables import labels


def name_missing(path: str, packs: Iterable[str]) -> str:
    """Returns a name such as "impactpack/settings/a.json". It is "" if the file exists, or is in no pack's folder."""
    if os.path.lexists(path):
        return ""
    for pack in packs:
        if path.startswith(folder := os.path.join(pack, "")):
            return "/".join([labels.name_pack(pack), *path.removeprefix(folder).split(os.sep)])
    return ""


def find_existing(names: Iterable[str], packs: Iterable[str]) -> str:
    """Returns one of the results of name_missing whose file exists on this PC, or ""."""
    folders = [(labels.name_pack(pack), pack) for pack in packs]
    for name in names:
        pack, *parts = name.split("/")
        if any(own == pack and _contains(folder, parts) for own, folder in folders):
            return name
    return ""


def _contains(folder: str, parts: list[str]) -> bool:
    """Follows only the entries that this PC lists, so another PC cannot choose a path. The PCs may differ in case."""
    if not parts:
        return True
    entries = os.listdir(folder) if os.path.isdir(folder) else []
    matches = (entry for entry in entries if entry.casefold() == parts[0].casefold())
    return any(_contains(os.path.join(folder, entry), parts[1:]) for entry in matches)
