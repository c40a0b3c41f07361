# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Replaces the coordinator's fixes, which name commands, for a cluster that was set up in the sidebar."""

from __future__ import annotations

from typing import Any

THERE = "the distorch tab or page on {name}"
# By the problem's check, as in internal/problems.
FIXES = {
    "address": "No step is needed, because the PCs find each other again.",
    "card": f"Open {THERE}, which shows the fix.",
    "link": "Connect both PCs by cable to gigabit ports.",
    "node": f"Check that it is on, awake and connected. Then open {THERE}.",
    "pause": f"To use it now, open {THERE}.",
    "port": f"A firewall probably blocks it. Open {THERE}, which shows the fix.",
    "protocol": "Update distorch to the same version on all PCs.",
}


def replace_fixes(machine: dict[str, Any]) -> None:
    """Changes the problems of a machine of /v1/summary."""
    if machine["local"]:  # The setup screen above already shows the faults of this PC's GPUs, with their fixes.
        machine["problems"] = [problem for problem in machine.get("problems") or [] if problem.get("check") != "card"]
    for problem in machine.get("problems") or []:
        if fix := FIXES.get(problem.get("check")):
            problem["fix"] = fix.format(name=machine["name"])
