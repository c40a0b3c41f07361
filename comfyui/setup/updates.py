# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Detects an incomplete update: a program that was not built after `git pull`, or a new one that does not run yet."""

from __future__ import annotations

import functools
import pathlib
import subprocess

from ..comfy_internals.host import installed
from ..comfy_internals.host.job_object import CREATION_FLAGS
from . import install_steps, program
from .program import SetupError

CACHE_SECONDS = 5  # The tab polls more often than git should run.
GIT_TIMEOUT_SECONDS = 10.0


class Outdated(SetupError):
    """The program works, but it was built from another commit than the clone's."""


def find_problem(running_version: str | None, now: float) -> SetupError | None:
    """Returns the remaining step of an update, or None. running_version is None while no setup manager runs."""
    clone = program.find_buildable_clone()
    try:
        found = program.find()
    except SetupError as e:
        return e if running_version is not None or clone else None  # Otherwise the screen already shows this error.
    if clone and (commit := _find_unbuilt_commit(clone, found.version, int(now // CACHE_SECONDS))):
        what = f"The distorch program is outdated: it is version {found.version}, and the clone is at {commit[:12]}."
        return Outdated(what, install_steps.USE_TAB)
    if running_version not in (None, found.version):
        what = f"distorch was updated to {found.version} after ComfyUI had started it."
        return SetupError(what, "Restart ComfyUI to use the new version.")
    return None


def identify_pack(clone: pathlib.Path) -> tuple[str, str]:
    """Returns the release and the commit of the node pack on the disk. The commit is "" without git."""
    return installed.read_pack_version(), _resolve_commit(clone, "HEAD")


@functools.lru_cache(maxsize=1)
def _find_unbuilt_commit(clone: pathlib.Path, version: str, _period: int) -> str:
    """Returns the clone's commit if the program is from another one. Returns "" if either commit is unknown."""
    release, _, build = version.partition("+")
    if build == "devel" or release != installed.read_pack_version():  # program.find has refused older releases.
        return ""
    built_commit = build.removesuffix(".dirty") or _resolve_commit(clone, f"v{release}")
    head = _resolve_commit(clone, "HEAD")
    return "" if head.startswith(built_commit) else head


def _resolve_commit(clone: pathlib.Path, name: str) -> str:
    """Returns "" if git is missing or fails. Without --git-dir, git could answer for ComfyUI's own clone."""
    try:
        done = subprocess.run(
            ["git", "--git-dir", str(clone / ".git"), "rev-parse", "--verify", "--quiet", f"{name}~0"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
            timeout=GIT_TIMEOUT_SECONDS,
            creationflags=CREATION_FLAGS,
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode(errors="replace").strip()
