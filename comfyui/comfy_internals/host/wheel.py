# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the wheel with the program, on which the Comfy Registry's pack depends.

Only that pack has a requirements.txt. tools/packaging writes it, with one line for each system that has a wheel.
"""

from __future__ import annotations

import dataclasses
import importlib.metadata
import pathlib
import platform
import re
import sys

REQUIREMENTS = pathlib.Path(__file__).absolute().parents[2] / "requirements.txt"
LINE = re.compile(r"(?m)^([a-z0-9-]+)==([\w.+]+); sys_platform == '(\w+)' and platform_machine == '(\w+)'$")


@dataclasses.dataclass(frozen=True)
class Requirement:
    name: str
    version: str
    supports_this_system: bool


@dataclasses.dataclass(frozen=True)
class Installation:
    version: str
    folder: pathlib.Path  # It has the same files as an archive's folder bin.


def read_requirement() -> Requirement | None:
    """Returns None if the pack depends on no wheel."""
    try:
        lines = LINE.findall(REQUIREMENTS.read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return None
    if not lines:
        return None
    name, version = lines[0][:2]
    return Requirement(name, version, (name, version, sys.platform, platform.machine()) in lines)


def find_installation() -> Installation | None:
    """Returns the pack's wheel in ComfyUI's Python, of whichever version, or None. It imports nothing from it."""
    if not (requirement := read_requirement()):
        return None
    try:
        package = importlib.metadata.distribution(requirement.name)
    except importlib.metadata.PackageNotFoundError:
        return None
    if not package.read_text("METADATA"):  # pip is replacing the package, or was interrupted.
        return None
    folder = package.locate_file(requirement.name.replace("-", "_"))
    return Installation(package.version, pathlib.Path(str(folder)).absolute())
