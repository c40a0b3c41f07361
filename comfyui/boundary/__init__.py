# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks the table of replaced and private names once, when it is imported, and turns mismatched features off."""

from __future__ import annotations

import logging

from ..errors import NeedsLocalModel
from . import inspection
from .entry import Feature, Use
from .table import ENTRIES

__all__ = ["Feature", "is_on", "may_be_missing", "notices", "require"]

log = logging.getLogger("distorch")

notices: dict[Feature, str] = {}  # for the features that are off. Only check writes it.


def check() -> None:
    """Fills and logs the notices. Raises ImportError if the rest of the pack cannot be imported."""
    mismatches: dict[Feature, list[str]] = {}
    for entry in ENTRIES:
        if entry.feature and (found := inspection.find_mismatch(entry)):
            mismatches.setdefault(entry.feature, []).append(f"{found} in {' '.join(inspection.find_library(entry))}")
    for feature, causes in mismatches.items():
        notices[feature] = (
            f"{feature.value} is turned off, because {', and '.join(causes)}; "
            "update distorch and its node pack, or use a tested version of ComfyUI"
        )
        log.warning("distorch: %s", notices[feature])
    if Feature.PACK in notices:
        raise ImportError(f"distorch: {notices[Feature.PACK]}")


def is_on(feature: Feature) -> bool:
    return feature not in notices


def require(*features: Feature) -> None:
    """Raises the notice of the first feature that is off."""
    for feature in features:
        if feature in notices:
            raise NeedsLocalModel(notices[feature])


def may_be_missing(name: str) -> bool:
    """Returns whether the table allows this process to lack a name that the pack replaces."""
    for entry in ENTRIES:
        if entry.use is Use.REPLACED and entry.name == name:
            return not inspection.is_expected(entry)
    raise LookupError(f"the node pack replaces {name}: add it to boundary/table.py")


check()
