# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the node packs that the children do not import."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from ..options import Imports

GAPS = {"write": "write files", "connection": "open connections", "program": "start programs"}


def describe(imports: Imports, declined: Container[str] = ()) -> dict[str, Any]:
    """Returns the packs that the children lack, the risk of allowing them, and the ones that setup asks about."""
    side_effects = " or ".join(GAPS[gap] for gap in imports.gaps)
    risk = (
        f"On this system, distorch cannot stop native code that tries to {side_effects}. "
        "A node that does so could do it twice, or for a prompt that you delete. Python code is always stopped."
    )
    failed = [f"{pack} {reason}, so its nodes run only in ComfyUI." for pack, reason in imports.failed.items()]
    return {
        "skipped": list(imports.skipped),
        "unanswered": [pack for pack in imports.skipped if pack.lower() not in declined],
        "risk": risk if imports.skipped else "",
        "failed": failed,
    }
