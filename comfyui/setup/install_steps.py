# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Words the next step for a missing, damaged or outdated program. It depends on how the pack was installed."""

from __future__ import annotations

import importlib.util
import pathlib
import shlex
import sys

from ..comfy_internals.host import wheel

USE_CLONE = "Replace this node pack with a clone of distorch's repository, whose tab builds the program."
USE_TAB = "Open the distorch tab, which builds the program with one click."


def advise_building_again(clone: pathlib.Path) -> str:
    return f"Delete {clone / 'bin'}. The distorch tab then offers to build the program again."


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
