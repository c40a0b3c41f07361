# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The part of Save a report with the user's choice of routes, and the next prompt's route."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..scheduler import options
from .report_history import Clean, clean_reason

NAMED_CHOICES = (options.AUTOMATIC, options.THIS_GPU, options.ALL_TOGETHER)
OTHER_GPU = "another GPU"  # It replaces a GPU's key, whose UUID identifies its owner.


def describe_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the stored choices, without the keys of GPUs and the names of files."""
    described: dict[str, Any] = {}
    if isinstance(route := stored.get("distorch.route"), str) and route:
        described["route"] = _hide_key(route)
    if isinstance(model_routes := stored.get("distorch.modelRoutes"), dict):
        described["modelRoutes"] = sorted(_hide_key(route) for route in model_routes.values() if isinstance(route, str))
    return described


def describe_next(upcoming: Mapping[str, Any], prompts: list[dict[str, Any]], clean: Clean) -> dict[str, Any]:
    """upcoming is the tab's lookahead.route.next. Its sentences may quote an error of one of the prompts."""
    return {
        "route": upcoming["route"],
        "reason": clean_reason(upcoming["reason"], prompts, clean),
        "warning": clean_reason(upcoming["warning"], prompts, clean),
        "times": [{**row, "label": clean(row["label"])} for row in upcoming["times"]],
    }


def _hide_key(choice: str) -> str:
    return choice if choice in NAMED_CHOICES else OTHER_GPU
