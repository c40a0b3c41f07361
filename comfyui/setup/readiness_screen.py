# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the first PC's screen from saying that the PCs or GPUs are ready until a test job has proven it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .screens import Screen

REMOVE_PC = "remove-pc:"  # the manager offers this action on the first PC, for each other PC
# The title of the screen, by the state of the readiness.
TITLES = {"waiting": "Testing your PCs", "failed": "Your PCs are not ready", "off": "Your PCs are paired"}
SINGLE_PC_TITLES = {"waiting": "Testing your GPUs", "failed": "Your GPUs are not ready", "off": "Your GPUs are set up"}
NO_GPU_TITLE = "No other GPU can help right now"
SEE_ROWS = "The list of your GPUs shows the cause."  # The tab shows each failure once, with its fix.


def apply_readiness(screen: Screen, read_readiness: Callable[[], dict[str, Any]]) -> Screen:
    """The manager knows only that the PCs are connected, and which GPUs they have."""
    has_other_pcs = any(action["id"].startswith(REMOVE_PC) for action in screen["actions"])
    if screen["state"] != "ready" or not (has_other_pcs or screen.get("single_pc")):
        return screen
    readiness = read_readiness()
    state = readiness["state"]
    if state == "no_worker":  # No test will follow, and split models work.
        return {**screen, "title": (TITLES if has_other_pcs else SINGLE_PC_TITLES)["off"], "text": readiness["text"]}
    if state not in TITLES:
        return screen
    title = (TITLES if has_other_pcs else SINGLE_PC_TITLES)[state]
    if state == "waiting" and not readiness["pcs"] and not readiness.get("is_starting"):
        title = NO_GPU_TITLE
    return {**screen, "state": "waiting", "title": title, "text": SEE_ROWS if state == "failed" else readiness["text"]}
