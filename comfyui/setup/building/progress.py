# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes how far a build is, and derives that from the output of Go."""

from __future__ import annotations

import dataclasses
import enum
import re
from collections.abc import Callable
from typing import Any

MEGABYTE = 1_000_000
PACKAGE_COUNT = re.compile(r"Compiling (\d+) packages\.")  # internal/build prints it. Go may need fewer.
MAIN_PACKAGE = "/cmd/distorch"
PACKAGE = re.compile(r"[\w./~-]+")
ROUTINE_LINES = ("Building distorch", "go: downloading", "Compiling ", "build: cannot build", "exit status")


class Step(enum.Enum):
    """Each value has the step's text, and the percentages of the bar at which it begins and ends."""

    START = "Starting", 0, 0
    DOWNLOAD = "Downloading Go", 0, 15
    UNPACK = "Unpacking Go", 15, 20
    PREPARE = "Preparing the build", 20, 25
    LIBRARIES = "Downloading libraries", 25, 35
    COMPILE = "Compiling", 35, 95
    LINK = "Writing the program", 95, 100


@dataclasses.dataclass(frozen=True)
class Progress:
    step: Step
    done: int = 0  # in bytes for DOWNLOAD, and otherwise in files, libraries or packages
    total: int = 0  # 0 if it is unknown


Report = Callable[[Progress], None]  # It raises Cancelled after the user's click on Cancel.


class Cancelled(Exception):
    """Ends the build's thread."""


def advance(progress: Progress, line: str, library_count: int) -> Progress:
    """Returns the progress after one line of `go run ./internal/build -tab`."""
    if line.startswith("Building distorch"):
        return Progress(Step.LIBRARIES)
    if line.startswith("go: downloading") and progress.step is Step.LIBRARIES:
        return Progress(Step.LIBRARIES, progress.done + 1, max(library_count, progress.done + 1))
    if match := PACKAGE_COUNT.fullmatch(line):
        return Progress(Step.COMPILE, 0, int(match[1]))
    if PACKAGE.fullmatch(line) and progress.step is Step.COMPILE:
        is_last = line.endswith(MAIN_PACKAGE)
        return Progress(Step.LINK) if is_last else Progress(Step.COMPILE, progress.done + 1, progress.total)
    return progress


def is_message(line: str) -> bool:
    """Returns whether a line of the build's output may explain a failure. The others only show its progress or end."""
    return bool(line) and not (line.startswith(ROUTINE_LINES) or PACKAGE.fullmatch(line))


def describe(progress: Progress) -> dict[str, Any]:
    """Returns the bar of a screen. It covers the whole build."""
    text, begin, end = progress.step.value
    if not progress.total:
        return {"done": begin, "total": 100, "text": f"{text}…"}
    share = min(progress.done / progress.total, 1.0)
    if progress.step is Step.DOWNLOAD:
        amount = f"{round(progress.done / MEGABYTE)} of {round(progress.total / MEGABYTE)} MB"
    else:
        amount = f"{progress.done} of {progress.total}"
    return {"done": round(begin + (end - begin) * share), "total": 100, "text": f"{text}: {amount}"}
