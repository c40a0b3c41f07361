# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Provides a Go that can build the clone: an installed one, or the pinned toolchain in the build's folder."""

from __future__ import annotations

import base64
import functools
import hashlib
import os
import pathlib
import re
import shutil
import subprocess
import sys
import zipfile
import zlib

from ...comfy_internals.boundary.entry import parse_version
from ...comfy_internals.host.job_object import CREATION_FLAGS
from . import download, failures
from .pins import Archive, Pins
from .progress import Progress, Report, Step

GO = "go.exe" if sys.platform == "win32" else "go"
TOOLCHAINS = "go"  # This subfolder of the build's folder has a folder for each version.
# This file marks a wholly unpacked toolchain. Windows cannot rename a folder while a virus scanner reads in it.
COMPLETE = "complete"
ASK_SECONDS = 30.0


def find(folder: pathlib.Path, pins: Pins) -> pathlib.Path | None:
    """Returns the go command, or None if it must be downloaded."""
    if pins.archive:
        root = _find_root(folder, pins.archive)
        if os.path.isfile(root / COMPLETE) and os.path.isfile(root / "bin" / GO):
            return root / "bin" / GO
    if (go := _find_installed()) and parse_version(_read_version(go)) >= parse_version(pins.min_version):
        return go
    return None


def install(folder: pathlib.Path, archive: Archive, report: Report) -> pathlib.Path:
    """Downloads, verifies and unpacks the toolchain, and returns its go command. Raises SetupError or OSError."""
    file, root = folder / f"{archive.module_version}.zip", _find_root(folder, archive)
    download.fetch(archive, _read_proxy_setting(), file, report)
    report(Progress(Step.UNPACK))
    if compute_checksum(file) != archive.checksum:
        file.unlink()
        raise failures.explain_wrong_checksum()
    shutil.rmtree(root.parent, ignore_errors=True)  # It may have an earlier version, or a part of this one.
    _unpack(file, f"{download.MODULE}@{archive.module_version}/", root, report)
    (root / COMPLETE).touch()
    for downloaded in folder.glob("*.zip"):
        downloaded.unlink()
    return root / "bin" / GO


def compute_checksum(file: pathlib.Path) -> str:
    """Returns the checksum of a module's zip file as go.sum has it, or "" for a damaged file.

    This is Hash1 of golang.org/x/mod/sumdb/dirhash. It covers the files' names and contents, but not their compression.
    """
    summary = hashlib.sha256()
    try:
        with zipfile.ZipFile(file) as archive:
            for entry in sorted(archive.infolist(), key=lambda entry: entry.filename):
                if "\n" in entry.filename:  # One such name could stand for several files.
                    return ""
                digest = hashlib.sha256()
                with archive.open(entry) as content:
                    while chunk := content.read(download.CHUNK_BYTES):
                        digest.update(chunk)
                summary.update(f"{digest.hexdigest()}  {entry.filename}\n".encode())
    except (zipfile.BadZipFile, zlib.error, EOFError, OSError, RuntimeError, ValueError):
        return ""
    return "h1:" + base64.b64encode(summary.digest()).decode()


def _unpack(file: pathlib.Path, prefix: str, root: pathlib.Path, report: Report) -> None:
    """Restores the files go.mod and the programs' permissions, as Go does. A module's zip file cannot have them.

    It omits Go's own tests, which virus scanners mistake for malware, and whose paths are too long for Windows.
    """
    with zipfile.ZipFile(file) as archive:
        names = [name for name in archive.namelist() if "/testdata/" not in name and not name.endswith("_test.go")]
        for done, name in enumerate(names):
            report(Progress(Step.UNPACK, done, len(names)))
            relative = name.removeprefix(prefix)
            path = root / relative.replace("/_go.mod", "/go.mod")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.read(name))
            if relative.startswith(("bin/", "pkg/tool/")):
                path.chmod(0o755)


def _find_root(folder: pathlib.Path, archive: Archive) -> pathlib.Path:
    return folder / TOOLCHAINS / archive.module_version.removeprefix("v0.0.1-go")


def _find_installed() -> pathlib.Path | None:
    found = shutil.which(GO)
    return pathlib.Path(found) if found and os.path.isabs(found) else None


def _read_proxy_setting() -> str:
    """A Go that is too old for the build still knows the value that `go env -w` has stored."""
    if not (setting := os.environ.get("GOPROXY", "")) and (go := _find_installed()):
        return _ask(go, "GOPROXY")
    return setting


@functools.lru_cache(maxsize=1)
def _read_version(go: pathlib.Path) -> str:
    """Returns 1.27 for go1.27rc1, because a release candidate is older than 1.27.0 and refuses to build for it."""
    return re.sub(r"(rc|beta)\d.*", "", _ask(go, "GOVERSION").removeprefix("go"))


def _ask(go: pathlib.Path, setting: str) -> str:
    """Returns a setting of an installed Go, or "" if that does not run."""
    try:
        done = subprocess.run(
            [str(go), "env", setting],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={**os.environ, "GOTOOLCHAIN": "local"},
            timeout=ASK_SECONDS,
            creationflags=CREATION_FLAGS,
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.decode(errors="replace").strip()
