# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Words the next step for a missing, damaged or outdated program. It depends on how the pack was installed."""

from __future__ import annotations

import importlib.util
import pathlib
import shlex
import shutil
import sys

from ..comfy_internals.host import wheel

USE_CLONE = "Replace this node pack with a clone of distorch's repository, whose README shows how to build the program."


def advise_building(clone: pathlib.Path) -> str:
    command = f"`go -C {_quote(str(clone))} run ./internal/build`"
    if shutil.which("go"):
        return f"Run {command} in a terminal."
    return f"Install Go from go.dev/dl unless you have it, and run {command} in a new terminal."


def advise_installing_wheel(requirement: wheel.Requirement) -> str:
    """The command also repairs a damaged installation of the right version."""
    if not requirement.supports_this_system:
        return USE_CLONE
    is_windows = sys.platform == "win32"
    python = _quote(sys.executable)
    if importlib.util.find_spec("pip"):
        call_operator = "& " if is_windows else ""  # PowerShell otherwise reads a quoted path as a string.
        installer = f"{call_operator}{python}{' -s' if sys.flags.no_user_site else ''} -m pip install"
    else:  # uv creates environments without pip.
        installer = f"uv pip install --python {python}"
    command = f"{installer} --force-reinstall {requirement.name}=={requirement.version}"
    return f"Run `{command}` in {'PowerShell' if is_windows else 'a terminal'}, and restart ComfyUI."


def _quote(path: str) -> str:
    """On Windows, double quotes work in both cmd and PowerShell, but PowerShell expands a dollar sign in them."""
    if sys.platform != "win32":
        return shlex.quote(path)
    return "'" + path.replace("'", "''") + "'" if "$" in path else f'"{path}"'
