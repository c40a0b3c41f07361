# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts the JSON files and the settings of earlier releases. Other modules read only the current form."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

VERSION = 1  # Raise it, and add a step to migrate, if an earlier release would misread a file.
# Up to 1a1024b5d, these files held only the value of one field.
BARE_FIELDS = {
    "distorch-model-digests.json": "files",
    "distorch-times.json": "seconds",
    "distorch-versions.json": "proofs",
}
# By file: its field that had a file of its own, and the name of that file.
MERGED_FILES = {"distorch-checks.json": ("proofs", "distorch-versions.json")}


def migrate(name: str, content: Any) -> dict[str, Any]:
    """Returns a file's content in the current form. It raises ValueError for a later version."""
    if "version" not in content:
        content = {"version": 1, **({BARE_FIELDS[name]: content} if name in BARE_FIELDS else content)}
    if content["version"] != VERSION:
        raise ValueError(f"it has version {content['version']!r}, which needs a later node pack")
    return dict(content)


def merge(name: str, content: dict[str, Any] | None, read: Callable[[str, str], Any]) -> dict[str, Any] | None:
    """Adds a field from its former file. read returns a file's field. None stands for a missing file."""
    field, former = MERGED_FILES.get(name, ("", ""))
    if not field or field in (content or {}) or (found := read(former, field)) is None:
        return content
    return {**(content or {}), field: found}


def migrate_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns ComfyUI's settings in the current form.

    A setup without a route kept single prompts on ComfyUI's GPU unless the user shared them, and Automatic must do the
    same. Settings without the switch belong to no setup yet, and get a new one's values when it is turned on.
    """
    current = {name: value for name, value in stored.items() if name != "distorch.routeOfferDismissed"}
    if stored.get("distorch.useOtherPCs") is not None and not stored.get("distorch.route"):
        current["distorch.route"] = "automatic"
        if stored.get("distorch.shareSingleImages") is None:
            current["distorch.shareSingleImages"] = False
    return current
