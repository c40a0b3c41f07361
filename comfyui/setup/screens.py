# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The screens that the pack shows while no setup manager runs. They have the manager's format."""

from __future__ import annotations

from typing import Any

from .program import NotInstalled, SetupError

Screen = dict[str, Any]

RETRY, GIVE_UP = "pack-retry", "pack-give-up"  # the actions that the pack handles itself
SHARE_GPU = "share-gpu"
USE_GPUS = "use-gpus"
FIRST_ACTIONS = [
    {"id": USE_GPUS, "label": "Use this PC's GPUs", "style": "primary"},
    {"id": "add-pc", "label": "Add a PC", "style": "primary"},
    {"id": SHARE_GPU, "label": "Share this GPU"},
]
NEW_WITH_SEVERAL_GPUS = {
    "title": "Use your GPUs together",
    "text": "This PC has more than one GPU. With \"Use this PC's GPUs\", they share your queue. distorch then starts "
    'with ComfyUI, and only this PC can connect to it. To work with another PC, click "Add a PC" where you make '
    'images, and "Share this GPU" on the PC that helps. distorch then listens on your local network.',
}
NEW: Screen = {
    "state": "new",
    "title": "Use your PCs together",
    "text": (
        'Click "Add a PC" where you make images, and "Share this GPU" on the PC that helps. '
        "distorch then starts with ComfyUI, and listens on your local network."
    ),
    "actions": FIRST_ACTIONS,
}
ALREADY_SET_UP: Screen = {
    "state": "new",
    "title": "distorch is already set up on this PC",
    "text": "This ComfyUI can use the same GPUs without pairing again. distorch then also starts with this ComfyUI.",
    "actions": [{"id": RETRY, "label": "Use it in this ComfyUI", "style": "primary"}],
}
STARTING: Screen = {
    "state": "starting",
    "title": "Starting distorch",
    "text": "You can use ComfyUI meanwhile.",
    "progress": {"done": 0, "total": 0, "text": ""},
    "actions": [],
}


def is_offered(screen: Screen, action: str) -> bool:
    return any(offered["id"] == action for offered in screen["actions"])


def summarise(screen: Screen) -> dict[str, str]:
    """Returns the part of a screen that a visitor may see. It has no digits, addresses or paths."""
    is_unpaired = screen["state"] == "new" and screen["title"] != ALREADY_SET_UP["title"]
    return {"state": screen["state"], "title": "This PC is not paired yet" if is_unpaired else screen["title"]}


def fit_to_gpus(screen: Screen, gpu_count: int) -> Screen:
    """Adapts a screen that offers Use this PC's GPUs.

    That is the main action with several GPUs, and absent otherwise.
    """
    if gpu_count < 2:
        return {**screen, "actions": [action for action in screen["actions"] if action["id"] != USE_GPUS]}
    actions = [action if action["id"] == USE_GPUS else {**action, "style": ""} for action in screen["actions"]]
    return {**screen, **(NEW_WITH_SEVERAL_GPUS if screen["state"] == "new" else {}), "actions": actions}


def describe_configured(source: str) -> Screen:
    text = f"This ComfyUI uses the connection line in {source}. To set up PCs here instead, remove that line."
    return {"state": "external", "title": "Set up by hand", "text": text, "actions": []}


def describe_unusable(error: SetupError) -> Screen:
    """Returns the screen of a pack that cannot offer a first click."""
    if isinstance(error, NotInstalled):
        return {"state": "failed", "title": "Install the distorch program", "text": str(error), "actions": []}
    return add_problem(
        {"state": "failed", "title": "PCs cannot be added here", "text": "", "actions": []},
        "warning",
        error.what,
        error.fix,
    )


def describe_failure(error: SetupError) -> Screen:
    actions = [{"id": RETRY, "label": "Try again", "style": "primary"}, {"id": GIVE_UP, "label": "Stop trying"}]
    screen = {
        "state": "failed",
        "title": "distorch cannot run",
        "text": "ComfyUI keeps working on this PC alone.",
        "actions": actions,
    }
    return add_problem(screen, "error", error.what, error.fix)


def add_problem(screen: Screen, severity: str, what: str, fix: str) -> Screen:
    return {**screen, "problems": [*(screen.get("problems") or []), {"severity": severity, "what": what, "fix": fix}]}
