# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The notice about a ComfyUI version that the pack has not been tested with."""

from __future__ import annotations

import sys

from ..boundary.entry import parse_version

# The oldest and the newest release that tests/real has run in. Later patch releases count as tested.
OLDEST = (0, 3, 64)
NEWEST = (0, 33)


def describe_untested(version: object) -> str | None:
    """Returns the notice for a version such as "0.45.1", or None if the pack is tested with it."""
    numbers = parse_version(version)
    if numbers >= OLDEST and numbers[:2] <= NEWEST:
        return None
    oldest, newest = (".".join(map(str, v)) for v in (OLDEST, NEWEST))
    update = "ComfyUI" if numbers and numbers < OLDEST else "distorch"
    return (
        f"the node pack is tested with ComfyUI {oldest} to {newest}, and this is {version}; "
        f"if a workflow fails only with the distorch loader, update {update}"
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
