# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads which Go a clone needs. Each call reads the files, because a pull may change them while ComfyUI runs."""

from __future__ import annotations

import dataclasses
import json
import pathlib
import re

FILE = "internal/build/toolchain.json"  # make toolchain-pins writes it.
BUILD_FOLDER = ".cache/build"  # in the clone, for Go and its caches. Git and Go both ignore it.


@dataclasses.dataclass(frozen=True)
class Archive:
    """The official toolchain for one system. It is a Go module, so every module proxy serves it as a zip file."""

    module_version: str  # such as v0.0.1-go1.27.5.linux-amd64
    checksum: str  # as in go.sum
    size_bytes: int


@dataclasses.dataclass(frozen=True)
class Pins:
    min_version: str  # of an installed Go, such as 1.27.0
    version: str  # of the archive
    archive: Archive | None  # None on a system for which none is pinned
    library_count: int
    library_bytes: int


def read(clone: pathlib.Path, system: str) -> Pins | None:
    """Returns None if a file is missing or damaged. system is a name such as linux-amd64."""
    try:
        found = json.loads((clone / FILE).read_bytes())
        [min_version] = re.findall(r"(?m)^go (\S+)", (clone / "go.mod").read_text(encoding="utf-8"))
        version, entry = found["version"], found["archives"].get(system)
        archive = Archive(f"v0.0.1-{version}.{system}", entry["sum"], entry["bytes"]) if entry else None
        return Pins(min_version, version.removeprefix("go"), archive, found["library_count"], found["library_bytes"])
    except (OSError, KeyError, ValueError):
        return None
