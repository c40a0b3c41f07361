# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks the table of ComfyUI's names once, when it is imported, and turns mismatched features off."""

from __future__ import annotations

import logging

from ...errors import NeedsLocalModel
from ...sentences import capitalise
from . import inspection
from .entry import SWITCH_MINIMUM, Entry, Feature, Use, parse_version
from .table import ENTRIES

__all__ = ["Feature", "is_on", "list_sentences", "may_be_missing", "notices", "require"]

log = logging.getLogger("distorch")

notices: dict[Feature, str] = {}  # for the features that are off. Only check writes it.


def check() -> None:
    """Fills and logs the notices."""
    causes: dict[Feature, list[str]] = {}
    for entry in ENTRIES:
        if mismatch := inspection.find_mismatch(entry):
            for feature in _list_dependents(entry):
                causes.setdefault(feature, []).append(f"{mismatch} in {' '.join(inspection.find_library(entry))}")
    for feature, texts in causes.items():
        effect = "may fail" if feature is Feature.SINGLE_NODES else "is turned off"
        notices[feature] = (
            f"{feature.value} {effect}, because {', and '.join(dict.fromkeys(texts))}; "
            "update distorch and its node pack, or use a tested version of ComfyUI"
        )
    version = inspection.read_version("comfyui_version")
    if inspection.has_server() and parse_version(version) < SWITCH_MINIMUM:
        notices[Feature.LOOKAHEAD] = (
            f"Use my other GPUs needs ComfyUI {'.'.join(map(str, SWITCH_MINIMUM))} or newer, and this is ComfyUI "
            f"{version}; update ComfyUI. Until then, prompts run as usual on its own GPU"
        )
    for notice in notices.values():
        log.warning("distorch: %s", notice)


def _list_dependents(entry: Entry) -> list[Feature]:
    """Jobs use the names of the cluster's models too, except the private methods that those override."""
    is_private_override = entry.use is Use.OVERRIDDEN and entry.name.rpartition(".")[2].startswith("_")
    is_shared = entry.feature is Feature.MODELS and not is_private_override
    return [entry.feature, Feature.LOOKAHEAD] if is_shared else [entry.feature]


def list_sentences() -> list[str]:
    """Returns the notices as the tab shows them."""
    return [f"{capitalise(notice)}." for notice in notices.values()]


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
