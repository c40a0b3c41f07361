# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Writes files that only this user can read."""

from __future__ import annotations

import contextlib
import os
import tempfile


def write(path: str, text: str) -> None:
    """Replaces a file atomically, so that a full disk leaves the old content."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    # The temporary name is unique, because two ComfyUIs may share a user directory.
    descriptor, part = tempfile.mkstemp(".part", os.path.basename(path), os.path.dirname(path))
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(part, path)
    finally:
        with contextlib.suppress(OSError):
            os.remove(part)
