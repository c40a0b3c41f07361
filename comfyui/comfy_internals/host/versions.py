# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The ComfyUI versions that the pack has run in, and the notices about other versions."""

from __future__ import annotations

import sys

from ..boundary.entry import SWITCH_MINIMUM, Version, parse_version

# The oldest and the newest release that tests/real has run in. Later patch releases count as tested.
OLDEST = (0, 3, 64)
NEWEST = (0, 50)


def read_running() -> str:
    """Returns the running ComfyUI's version, or "" if it is unknown."""
    return str(getattr(sys.modules.get("comfyui_version"), "__version__", ""))


def format_release(release: Version) -> str:
    return ".".join(map(str, release))


def describe_switch_versions(version: object) -> str:
    """Returns the tab's sentences about the releases in which Use my other GPUs has run.

    version is that of the running ComfyUI, such as "0.51.0". It is None or "" if it is unknown.
    """
    releases = f"{format_release(SWITCH_MINIMUM)} to {format_release(NEWEST)}"
    tested = f"Use my other GPUs has been tested with ComfyUI {releases}."
    numbers = parse_version(version)
    if numbers and numbers[:2] <= NEWEST:
        return tested
    running = f"This is ComfyUI {version}" if numbers else "The version of this ComfyUI is unknown"
    return f"{tested} {running}, so a short test shows whether it works here."


def describe_untested(version: object) -> str | None:
    """Returns the notice for a version such as "0.51.1", or None if the pack is tested with it."""
    numbers = parse_version(version)
    if numbers >= OLDEST and numbers[:2] <= NEWEST:
        return None
    update = "ComfyUI" if numbers and numbers < OLDEST else "distorch"
    return (
        f"the node pack is tested with ComfyUI {format_release(OLDEST)} to {format_release(NEWEST)}, "
        f"and this is {version}; if a workflow fails only with the distorch loader, update {update}"
    )


class Notice:
    """The notice about an untested ComfyUI, which is shown once."""

    def __init__(self) -> None:
        self._is_taken = False

    def take(self) -> str | None:
        """Returns the notice for the running ComfyUI at the first call, and None afterwards."""
        was_taken, self._is_taken = self._is_taken, True
        module = sys.modules.get("comfyui_version")  # absent in scripts that import only parts of ComfyUI
        if was_taken or module is None:
            return None
        return describe_untested(getattr(module, "__version__", "an unknown version"))
