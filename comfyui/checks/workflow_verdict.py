# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sums up a result of Check with my workflow in one sentence."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from .workflow_measures import CLEARLY_VISIBLE, MIN_SPEEDUP

if TYPE_CHECKING:
    from .workflow_results import Row

LOCAL = "ComfyUI alone"  # This is the name of the first row.
SHARED = "All GPUs together"
MAX_NAMES = 2


class Verdict(NamedTuple):
    has_passed: bool
    text: str


def name_gpus(names: Sequence[str]) -> str:
    return " and ".join(names) if len(names) <= MAX_NAMES else f"{len(names)} other GPUs"


def judge(rows: Sequence[Row], problem: str) -> Verdict:
    """Returns the verdict of an ended check. problem is the reason for an early end, or ""."""
    if problem or len(rows) < 2 or rows[0].times is None:
        return Verdict(False, "The check did not finish.")
    if failed := [row.name for row in rows if row.problem]:
        return Verdict(False, f"{name_gpus(failed)} could not run this workflow.")
    if differing := [row.name for row in rows if row.visibility == CLEARLY_VISIBLE]:
        return Verdict(False, f"The image of {name_gpus(differing)} differs clearly, so compare it yourself.")
    helpers = [row for row in rows[1:] if row.name != SHARED]
    image = "the same image" if all(row.visibility == "not_visible" for row in rows[1:]) else "nearly the same image"
    outcome = f"Passed: you get {image} on {name_gpus([row.name for row in helpers])}"
    # In a long queue, the rates of all GPUs add up.
    speedup = 1 + sum(rows[0].times.computing / row.times.computing for row in helpers if row.times)
    if speedup < MIN_SPEEDUP:
        return Verdict(True, f"{outcome}, but a queue gains little.")
    return Verdict(True, f"{outcome}, and a queue can be up to {speedup:.1f} times as fast.")
