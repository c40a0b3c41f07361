# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Asks the owner of a paired ComfyUI about a connection line that has appeared in ComfyUI's settings."""

from __future__ import annotations

from ..cluster import connection
from ..cluster.endpoint import confirmed_line
from ..comfy_internals.host import user_settings
from ..errors import ClusterError
from . import screens
from .screens import Screen

USE = "pack-use-line:"  # The line's digest follows, so that a click cannot confirm a line that was stored later.
DISCARD = "pack-discard-line"
MAX_SHOWN_CHARACTERS = 80
FIX = "It is not used yet. That cluster would receive your prompts and LoRAs. If you did not enter it, discard it."


def add_question(screen: Screen) -> Screen:
    if not (setting := connection.find_unconfirmed_setting()):
        return screen
    actions = [
        {"id": DISCARD, "label": "Discard the line"},
        {"id": USE + confirmed_line.hash_setting(setting), "label": "Use that cluster", "style": "danger"},
    ]
    what = f"ComfyUI's settings have a new connection line{_describe_target(setting)}."
    return {**screens.add_problem(screen, "warning", what, FIX), "actions": [*actions, *screen["actions"]]}


def is_answer(action: str) -> bool:
    return action == DISCARD or action.startswith(USE)


def apply_answer(action: str) -> bool:
    """Returns False if the question has changed. It raises OSError."""
    if not (setting := connection.find_unconfirmed_setting()):
        return False
    if action == DISCARD:
        return user_settings.write(connection.SETTING, "")
    if action != USE + confirmed_line.hash_setting(setting):
        return False
    connection.confirm_setting(setting)
    return True


def _describe_target(setting: str) -> str:
    """A line is a secret, so only its address is shown."""
    if connection.names_file(setting):
        return f", in the file {setting[:MAX_SHOWN_CHARACTERS]}"
    try:
        host, port = connection.parse(setting, "").addresses[0]
    except ClusterError:
        return ", which is not valid"
    return f", for the cluster at {host[:MAX_SHOWN_CHARACTERS]}:{port}"
