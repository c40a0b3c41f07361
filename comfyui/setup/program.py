# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Verifies and runs the program from the node pack's archive, or an installed one, and explains why it cannot run."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import pathlib
import platform
import re
import shutil
import subprocess
import sys

from ..host import bundle, installed
from ..host.job_object import CREATION_FLAGS
from . import visibility

MANIFEST = "program.json"
INSTALL_SECONDS = 120.0  # a virus scanner may first read the whole program
# The program refuses variables that are not its settings.
PACK_VARIABLES = ("DISTORCH_CONNECTION", "DISTORCH_LOCAL_NODES", "DISTORCH_WAIT_MINUTES")
GO_NAMES = {"win32": "windows", "x86_64": "amd64", "aarch64": "arm64"}
# Error codes of Windows and macOS.
APP_CONTROL, GROUP_POLICY, VIRUS_CODES, FORMAT_CODES = 4551, 1260, (225, 226), (193, 216)
EBADARCH, KILLED = 86, -9
RESTORE = "If a virus scanner has quarantined it, restore it there."
ALLOW_ON_MACOS = "Allow distorch in System Settings › Privacy & Security."


class SetupError(Exception):
    """A failure that lasts until the user acts. Both texts are sentences."""

    def __init__(self, what: str, fix: str) -> None:
        super().__init__(f"{what} {fix}")
        self.what, self.fix = what, fix


class NotInstalled(SetupError):
    """The pack came without the program, and the PC has none that is recent enough."""


class Crash(SetupError):
    """A failure that a restart may fix."""

    def __init__(self, what: str) -> None:
        super().__init__(what.removesuffix(".") + ".", "It is restarted automatically. ComfyUI's log has its last output.")


def find_platform() -> tuple[str, str]:
    """Returns Go's names for this operating system and architecture."""
    machine = platform.machine().lower()
    return GO_NAMES.get(sys.platform, sys.platform), GO_NAMES.get(machine, machine)


def advise_installing() -> str:
    if (clone := bundle.find_clone()) and not bundle.is_bundled():
        start = "Run" if shutil.which("go") else "Install Go from go.dev/dl, and run"
        return f'{start} `go -C "{clone}" install ./cmd/distorch` in a terminal. This tab then continues by itself.'
    return f"Unpack distorch-comfyui-{'-'.join(find_platform())}.zip in custom_nodes, in place of this node pack, and restart ComfyUI."


def find() -> tuple[pathlib.Path, str]:
    """Returns the program's path and its expected SHA-256, or raises SetupError. An installed program has none."""
    if not bundle.is_bundled():
        return _find_installed(), ""
    try:
        manifest = json.loads((bundle.FOLDER / MANIFEST).read_bytes())
        its_system, its_arch, digest = manifest["os"], manifest["arch"], manifest["sha256"]
    except (OSError, KeyError, TypeError, ValueError):
        raise SetupError(f"{bundle.FOLDER / MANIFEST} is missing or damaged.", advise_installing()) from None
    system, arch = find_platform()
    # Windows and macOS emulate other architectures, possibly for this Python.
    if its_system != system or (system == "linux" and its_arch != arch):
        raise SetupError(f"This archive is for {its_system}-{its_arch}, but this PC is {system}-{arch}.", advise_installing())
    path = bundle.FOLDER / ("distorch.exe" if system == "windows" else "distorch")
    if not os.path.isfile(path):
        raise explain_os_error(FileNotFoundError(), str(path))
    return path, digest


def _find_installed() -> pathlib.Path:
    needed = installed.read_pack_version()
    what = "This node pack came without the distorch program."
    for path in installed.list_programs():
        version = installed.read_version(path)
        if installed.is_recent(version, needed):
            return path
        has = f"is version {version}" if version else "does not report its version"
        what = f"This node pack needs distorch {needed} or newer, but {path} {has}."
    raise NotInstalled(what, advise_installing())


def run(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Verifies the program, and runs it to its end. Raises SetupError if it cannot run."""
    path, digest = find()
    try:
        if bundle.is_bundled() and _hash_file(path) != digest:
            raise SetupError(f"{path} is damaged: its checksum differs from the archive's.", advise_installing())
        if not os.access(path, os.X_OK):  # Python's zip extraction drops the bit
            with contextlib.suppress(OSError):  # the start reports it
                path.chmod(0o755)
        done = subprocess.run(
            [str(path), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=make_environment(),
            timeout=INSTALL_SECONDS,
            creationflags=CREATION_FLAGS,
        )
    except OSError as e:
        raise explain_os_error(e, str(path)) from None
    except subprocess.TimeoutExpired:
        fix = ALLOW_ON_MACOS if find_platform()[0] == "darwin" else "Check whether a virus scanner is waiting for your answer."
        raise SetupError(f"{path} did not finish starting within {INSTALL_SECONDS:g} s.", fix) from None
    if done.returncode == KILLED and find_platform()[0] == "darwin":
        raise SetupError(f"macOS stopped {path}, as it does with quarantined downloads.", ALLOW_ON_MACOS)
    return done


def install_copy() -> str:
    """Has the program copy itself to its fixed path, and returns that path. Raises SetupError."""
    done = run("setup", "--install-copy")
    copy = done.stdout.decode(errors="replace").strip()
    if done.returncode or not os.path.isabs(copy):
        what = f"distorch could not install itself (exit code {done.returncode})."
        raise SetupError(what, redact(done.stderr)[:500] or advise_installing())
    return copy


def make_environment() -> dict[str, str]:
    return visibility.widen({name: value for name, value in os.environ.items() if name not in PACK_VARIABLES})


def redact(output: bytes) -> str:
    """Returns the program's output without words that could be tokens. ComfyUI serves its log without a login."""
    return re.sub(r"distorch(-join-)?1\.\S+|[A-Za-z0-9_-]{26,}", "[hidden]", output.decode(errors="replace")).strip()


def explain_os_error(error: OSError, path: str) -> SetupError:
    """Returns the cause and the fix for an error from reading or starting the program at path."""
    code = getattr(error, "winerror", None)
    if code == APP_CONTROL:
        return SetupError(
            f"Windows blocked {path}, because it is not signed (error {code}).",
            "Smart App Control has no exceptions for single programs. While it is on, this PC needs a signed build. "
            "It is under Windows Security › App & browser control.",
        )
    if code == GROUP_POLICY:
        return SetupError(f"A group policy blocked {path} (error {code}).", "Ask this PC's administrator to allow it.")
    if code in VIRUS_CODES:
        return SetupError(f"A virus scanner blocked {path} (error {code}).", "If you trust the archive, allow the file in the scanner.")
    if code in FORMAT_CODES or error.errno in (errno.ENOEXEC, EBADARCH):
        return SetupError(f"{path} is not a program for this PC.", advise_installing())
    if isinstance(error, FileNotFoundError):
        return SetupError(f"{path} is missing.", f"{RESTORE} Otherwise: {advise_installing()}")
    if isinstance(error, PermissionError):
        on_linux = "Its drive may be mounted with noexec, or the file may belong to another user. Use a folder of your own that allows programs."
        fixes = {"windows": "Allow it in your virus scanner, and check the file's permissions.", "darwin": ALLOW_ON_MACOS}
        return SetupError(f"This PC does not allow {path} to run.", fixes.get(find_platform()[0], on_linux))
    return Crash(f"{path} could not start: {error.strerror or error}.")


def _hash_file(path: pathlib.Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            digest.update(chunk)
    return digest.hexdigest()
