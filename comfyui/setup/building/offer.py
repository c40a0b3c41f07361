# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab's screens before, during and after a failed build."""

from __future__ import annotations

import dataclasses

from .. import screens
from ..program import SetupError
from ..screens import Screen
from . import failures, progress
from .pins import Pins
from .progress import MEGABYTE, Progress

BUILD, CANCEL = "pack-build", "pack-cancel-build"
MEANWHILE = "You can use ComfyUI meanwhile."


@dataclasses.dataclass(frozen=True)
class Status:
    """The state of the latest build. Both fields are None before a build, and after it is done or cancelled."""

    progress: Progress | None = None
    failure: SetupError | None = None


@dataclasses.dataclass(frozen=True)
class Needs:
    """The downloads of the next build."""

    pins: Pins
    has_go: bool
    has_libraries: bool  # from an earlier build in this clone


def list_costs(needs: Needs) -> list[str]:
    pins, costs = needs.pins, []
    if pins.archive and not needs.has_go:
        costs.append(f"Downloads Go {pins.version}, the compiler: {round(pins.archive.size_bytes / MEGABYTE)} MB")
    if needs.has_libraries:
        return [*costs, "Downloads only the libraries that it lacks"]
    return [
        *costs,
        f"Downloads the program's libraries: {round(pins.library_bytes / MEGABYTE)} MB",
        f"Uses up to {failures.DISK_SIZE} of disk space, in the node pack's folder",
    ]


def describe_setup(status: Status, costs: list[str]) -> Screen:
    """Returns the screen of a PC without a program."""
    text = "distorch builds its program on this PC, which takes a few minutes. Then you choose your GPUs."
    screen = {"state": "new", "title": "Get distorch ready", "text": text, "items": costs}
    return _apply_status(screen, status, "Set up distorch", "Setting up distorch")


def describe_required_update(status: Status, costs: list[str], cause: str) -> Screen:
    """Returns the screen of a PC whose program no longer fits the node pack."""
    text = f"{cause} Until the program is built, prompts run in ComfyUI alone. Your setup is kept."
    screen = {"state": "failed", "title": "distorch needs an update", "text": text, "items": costs}
    return _apply_status(screen, status, "Update distorch", "Updating distorch")


def add_update(screen: Screen, status: Status, costs: list[str], cause: str) -> Screen:
    """Adds the update to the screen of an outdated program, which keeps working until the new one is built."""
    others = [{**action, "style": ""} if action.get("style") == "primary" else action for action in screen["actions"]]
    if status.progress:
        cancel = {"id": CANCEL, "label": "Cancel the update"}
        screen = {**screen, "progress": progress.describe(status.progress), "actions": [cancel, *others]}
        # The tab moves a screen without a problem or a note below the GPUs.
        return screens.add_problem(screen, "note", "distorch is being updated.", MEANWHILE)
    screen = {**screen, "actions": [{"id": BUILD, "label": "Update distorch", "style": "primary"}, *others]}
    if status.failure:
        return screens.add_problem(screen, "error", status.failure.what, status.failure.fix)
    fix = " ".join(["The update builds it again, and the old one works meanwhile.", *(f"{cost}." for cost in costs)])
    return screens.add_problem(screen, "warning", cause, fix)


def _apply_status(screen: Screen, status: Status, label: str, running_title: str) -> Screen:
    if status.progress:
        bar, actions = progress.describe(status.progress), [{"id": CANCEL, "label": "Cancel"}]
        return {"state": "starting", "title": running_title, "text": MEANWHILE, "progress": bar, "actions": actions}
    if not status.failure:
        return {**screen, "actions": [{"id": BUILD, "label": label, "style": "primary"}]}
    failed = {
        "state": "failed",
        "title": "distorch could not be built",
        "text": "ComfyUI keeps working on this PC alone.",
        "actions": [{"id": BUILD, "label": "Try again", "style": "primary"}],
    }
    return screens.add_problem(failed, "error", status.failure.what, status.failure.fix)
