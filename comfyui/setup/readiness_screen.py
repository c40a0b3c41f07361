# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the first PC's screen from saying "Your PCs are ready" until a test job has proven it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .screens import Screen

REMOVE_PC = "remove-pc:"  # the manager offers this action on the first PC, for each other PC
# The state and the title of the screen, by the state of the readiness.
HEADINGS = {
    "waiting": ("waiting", "Testing your PCs"),
    "failed": ("waiting", "Your PCs are not ready"),
    "off": ("waiting", "Your PCs are paired"),
}


def apply_readiness(screen: Screen, read_readiness: Callable[[], dict[str, Any]]) -> Screen:
    """The manager knows only that the PCs are connected."""
    if screen["state"] != "ready" or not any(action["id"].startswith(REMOVE_PC) for action in screen["actions"]):
        return screen
    readiness = read_readiness()
    if readiness["state"] not in HEADINGS:
        return screen
    state, title = HEADINGS[readiness["state"]]
    return {**screen, "state": state, "title": title, "text": readiness["text"]}
