# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The notice about a ComfyUI version that the pack has not been tested with."""

from __future__ import annotations

import functools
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


@functools.cache
def _pending() -> list[str]:
    module = sys.modules.get("comfyui_version")  # absent in scripts that import only parts of ComfyUI
    notice = describe_untested(getattr(module, "__version__", "an unknown version")) if module else None
    return [notice] if notice else []


def take_notice() -> str | None:
    """Returns the notice for the running ComfyUI at the first call, and None afterwards."""
    pending = _pending()
    return pending.pop() if pending else None
