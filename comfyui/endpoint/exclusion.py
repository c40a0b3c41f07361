# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loaders' hidden input that keeps a model off some PCs. Use my other GPUs sets it, to choose one PC."""

from __future__ import annotations

import hashlib
from typing import Any

INPUTS: dict[str, Any] = {"excludes": ("STRING", {})}  # one name of a PC on each line
MAX_NAME_CHARACTERS = 52  # before the suffix; a deployment's name has at most 63, and the second of a pair adds 4


def spec_of(excludes: str) -> dict[str, Any]:
    return {"excludes": excludes.splitlines()} if excludes else {}


def extend_name(name: str, spec: dict[str, Any]) -> str:
    """Returns a deployment's name for a choice of PCs, so that the copies of a model on two PCs do not replace each other."""
    if not spec.get("excludes"):
        return name
    return f"{name[:MAX_NAME_CHARACTERS].rstrip('-')}-{hashlib.sha256(repr(spec['excludes']).encode()).hexdigest()[:6]}"
