# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds an installed distorch for a node pack that came without the program."""

from __future__ import annotations

import functools
import os
import pathlib
import re
import subprocess
import sys

from ..boundary.entry import parse_version
from . import bundle
from .job_object import CREATION_FLAGS

NAME = "distorch.exe" if sys.platform == "win32" else "distorch"
VERSION_SECONDS = 30.0  # A virus scanner may first read the whole program.
# The folders of install.sh, install.ps1, the packages, make install and go install.
USUAL_FOLDERS = (
    "$DISTORCH_BIN_DIR",
    "~/.local/bin",
    "/usr/local/bin",
    "/usr/bin",
    "/opt/homebrew/bin",
    "$LOCALAPPDATA/Programs/distorch",
    "$GOBIN",
    "$GOPATH/bin",
    "~/go/bin",
)


def list_programs() -> list[pathlib.Path]:
    """Returns the programs in the order of preference. A relative folder on PATH is ignored."""
    usual = [os.path.expanduser(os.path.expandvars(folder)) for folder in USUAL_FOLDERS]
    built = [str(clone / "bin")] if (clone := bundle.find_clone()) else []
    paths = dict.fromkeys(pathlib.Path(folder, NAME) for folder in (*built, *os.get_exec_path(), *usual))
    return [path for path in paths if path.is_absolute() and os.path.isfile(path)]


def read_version(path: pathlib.Path) -> str:
    """Returns a version such as 0.2.0+7622bbe2c9f3, or "" if the program reports none. Each file is asked once."""
    try:
        status = path.stat()
        return _ask_version(path, (status.st_mtime_ns, status.st_size, status.st_mode))
    except OSError:  # This is not cached, because an installer may still be writing the file.
        return ""


def read_pack_version() -> str:
    project = pathlib.Path(__file__).parents[2] / "pyproject.toml"
    return "".join(re.findall(r'(?m)^version = "(.*?)"', project.read_text(encoding="utf-8")))


def is_recent(version: str, pack_version: str) -> bool:
    """Returns whether a program is at least as new as the pack."""
    return bool(version) and _rank(version) >= _rank(pack_version)


def _rank(version: str) -> tuple[object, ...]:
    release, _, prerelease = version.partition("+")[0].partition("-")
    return parse_version(release), not prerelease, parse_version(prerelease)


@functools.lru_cache(maxsize=16)
def _ask_version(path: pathlib.Path, _file_identity: tuple[int, int, int]) -> str:
    try:
        done = subprocess.run(
            [str(path), "version"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={name: value for name, value in os.environ.items() if not name.startswith("DISTORCH_")},
            timeout=VERSION_SECONDS,
            creationflags=CREATION_FLAGS,
        )
    except subprocess.TimeoutExpired:
        return ""
    match = re.match(rb"version +v?(\d+\.\d+\.\d+(-[\w.]+)?(\+[\w.]+)?)", done.stdout)
    return match[1].decode() if match else ""
