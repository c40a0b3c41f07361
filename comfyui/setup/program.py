# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Verifies and runs the program of an archive, a wheel, a clone or an installer, and explains why it cannot run."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import hashlib
import json
import os
import pathlib
import platform
import re
import subprocess
import sys

import torch

from ..comfy_internals.host import bundle, installed, wheel
from ..comfy_internals.host.job_object import CREATION_FLAGS
from . import install_steps, visibility

MANIFEST = "program.json"
NVIDIA = "nvidia"  # With it, --print-gpus asks the driver.
INSTALL_SECONDS = 120.0  # a virus scanner may first read the whole program
# The program refuses variables that are not its settings.
PACK_VARIABLES = ("DISTORCH_CONNECTION", "DISTORCH_LOCAL_NODES", "DISTORCH_WAIT_MINUTES")
GO_NAMES = {"win32": "windows", "x86_64": "amd64", "aarch64": "arm64"}
# Error codes of Windows and macOS.
APP_CONTROL, GROUP_POLICY, VIRUS_CODES, FORMAT_CODES = 4551, 1260, (225, 226), (193, 216)
SHARING_VIOLATION = 32
EBADARCH, KILLED = 86, -9
RESTORE = "If a virus scanner has quarantined it, restore it there."
ALLOW_ON_MACOS = "Allow distorch in System Settings › Privacy & Security."


class SetupError(Exception):
    """A failure that lasts until the user acts. Both texts are sentences."""

    def __init__(self, what: str, fix: str) -> None:
        super().__init__(f"{what} {fix}")
        self.what, self.fix = what, fix


class NotInstalled(SetupError):
    """The pack came without the program, and the PC has none of a suitable version."""


class Crash(SetupError):
    """A failure that a restart may fix."""

    def __init__(self, what: str) -> None:
        super().__init__(
            what.removesuffix(".") + ".", "It is restarted automatically. ComfyUI's log has its last output."
        )


@dataclasses.dataclass(frozen=True)
class Program:
    path: pathlib.Path
    version: str
    sha256: str | None = None  # from the manifest, which only an archive and a wheel have


def find_platform() -> tuple[str, str]:
    """Returns Go's names for this operating system and architecture."""
    machine = platform.machine().lower()
    return GO_NAMES.get(sys.platform, sys.platform), GO_NAMES.get(machine, machine)


def find_buildable_clone() -> pathlib.Path | None:
    """Returns the clone in which the tab can build the program, or None for another kind of installation."""
    return None if bundle.is_bundled() else bundle.find_clone()


def advise_installing() -> str:
    if clone := find_buildable_clone():
        return install_steps.advise_building_again(clone)
    if not bundle.is_bundled() and (requirement := wheel.read_requirement()):
        return install_steps.advise_installing_wheel(requirement)
    return (
        f"Unpack distorch-comfyui-{'-'.join(find_platform())}.zip in custom_nodes, "
        "in place of this node pack, and restart ComfyUI."
    )


def find() -> Program:
    """Returns the archive's program, or else the wheel's, or else a built or installed one. Raises SetupError."""
    if bundle.is_bundled():
        return _read_manifest(bundle.FOLDER, "archive")
    if requirement := wheel.read_requirement():
        return _find_in_wheel(requirement)
    return _find_installed("The distorch program is missing.")


def _find_in_wheel(requirement: wheel.Requirement) -> Program:
    package = f"The Python package {requirement.name}, which has the distorch program,"
    installation = wheel.find_installation()
    if not installation:
        if requirement.supports_this_system:
            return _find_installed(f"{package} is not installed.")
        return _find_installed(f"{package} does not exist for {'-'.join(find_platform())}.")
    if installation.version != requirement.version:
        what = f"{package} is version {installation.version}, but this node pack needs {requirement.version}."
        raise NotInstalled(what, advise_installing())
    return _read_manifest(installation.folder, "wheel")


def _read_manifest(folder: pathlib.Path, source: str) -> Program:
    try:
        manifest = json.loads((folder / MANIFEST).read_bytes())
        its_system, its_arch, digest = manifest["os"], manifest["arch"], manifest["sha256"]
    except (OSError, KeyError, TypeError, ValueError):
        raise SetupError(f"{folder / MANIFEST} is missing or damaged.", advise_installing()) from None
    system, arch = find_platform()
    # Windows and macOS emulate other architectures, possibly for this Python.
    if its_system != system or (system == "linux" and its_arch != arch):
        raise SetupError(
            f"This {source} is for {its_system}-{its_arch}, but this PC is {system}-{arch}.", advise_installing()
        )
    path = folder / ("distorch.exe" if system == "windows" else "distorch")
    if not os.path.isfile(path):
        raise explain_os_error(FileNotFoundError(), str(path))
    return Program(path, manifest.get("version", ""), str(digest))


def _find_installed(cause_if_absent: str) -> Program:
    needed = installed.read_pack_version()
    what = cause_if_absent
    for path in installed.list_programs():
        version = installed.read_version(path)
        if installed.is_recent(version, needed):
            return Program(path, version)
        has = f"is version {version}" if version else "does not report its version"
        what = f"This node pack needs distorch {needed} or newer, but {path} {has}."
    raise NotInstalled(what, install_steps.USE_TAB if find_buildable_clone() else advise_installing())


def run(*arguments: str, environment: dict[str, str] | None = None) -> subprocess.CompletedProcess[bytes]:
    """Verifies the program, and runs it to its end. Raises SetupError if it cannot run."""
    found = find()
    path = found.path
    try:
        if found.sha256 is not None and _hash_file(path) != found.sha256:
            raise SetupError(f"{path} is damaged: its checksum differs from that in {MANIFEST}.", advise_installing())
        if not os.access(path, os.X_OK):  # Python's zip extraction drops the bit
            with contextlib.suppress(OSError):  # the start reports it
                path.chmod(0o755)
        done = subprocess.run(
            [str(path), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=make_environment() if environment is None else environment,
            timeout=INSTALL_SECONDS,
            creationflags=CREATION_FLAGS,
        )
    except OSError as e:
        raise explain_os_error(e, str(path)) from None
    except subprocess.TimeoutExpired:
        fix = (
            ALLOW_ON_MACOS
            if find_platform()[0] == "darwin"
            else "Check whether a virus scanner is waiting for your answer."
        )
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
    return visibility.replace_numbers(_widen_environment(), lambda: _list_gpus(NVIDIA))


def _widen_environment() -> dict[str, str]:
    return visibility.widen({name: value for name, value in os.environ.items() if name not in PACK_VARIABLES})


def count_gpus() -> int:
    """Returns the number of discrete GPUs that this PyTorch supports, or 0 if it is unknown.

    It includes those that ComfyUI hides from itself. Without NVIDIA's tools it takes seconds.
    """
    if not (torch.version.cuda or torch.version.hip or getattr(torch.version, "xpu", None)):
        return 0
    return len((torch.version.cuda and _list_gpus(NVIDIA)) or _list_gpus(sys.executable))


def _list_gpus(source: str) -> list[str]:
    """Returns the UUIDs or names of the GPUs that the program finds, or [] if it cannot run."""
    try:
        done = run("setup", "--print-gpus", source, environment=_widen_environment())
    except SetupError:  # The first click reports it.
        return []
    return done.stdout.decode(errors="replace").split()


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
        return SetupError(
            f"A virus scanner blocked {path} (error {code}).", "If you trust its source, allow the file in the scanner."
        )
    if code == SHARING_VIOLATION:
        return Crash(f"Another program, such as an installer, has locked {path} (error {code}).")
    if code in FORMAT_CODES or error.errno in (errno.ENOEXEC, EBADARCH):
        return SetupError(f"{path} is not a program for this PC.", advise_installing())
    if isinstance(error, FileNotFoundError):
        return SetupError(f"{path} is missing.", f"{RESTORE} Otherwise: {advise_installing()}")
    if isinstance(error, PermissionError):
        on_linux = (
            "Its drive may be mounted with noexec, or the file may belong to another user. "
            "Use a folder of your own that allows programs."
        )
        fixes = {
            "windows": "Allow it in your virus scanner, and check the file's permissions.",
            "darwin": ALLOW_ON_MACOS,
        }
        return SetupError(f"This PC does not allow {path} to run.", fixes.get(find_platform()[0], on_linux))
    return Crash(f"{path} could not start: {error.strerror or error}.")


def _hash_file(path: pathlib.Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            digest.update(chunk)
    return digest.hexdigest()
