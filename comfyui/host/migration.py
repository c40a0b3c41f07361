# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Converts the JSON files of earlier releases. Other modules read only the current form."""

from __future__ import annotations

from typing import Any

VERSION = 1  # Raise it, and add a step to migrate, if an earlier release would misread a file.
# Up to 1a1024b5d, these files held only the value of one field.
BARE_FIELDS = {"distorch-times.json": "seconds", "distorch-versions.json": "proofs"}


def migrate(name: str, content: Any) -> dict[str, Any]:
    """Returns a file's content in the current form. It raises ValueError for a later version."""
    if "version" not in content:
        content = {"version": 1, **({BARE_FIELDS[name]: content} if name in BARE_FIELDS else content)}
    if content["version"] != VERSION:
        raise ValueError(f"it has version {content['version']!r}, which needs a later node pack")
    return dict(content)
