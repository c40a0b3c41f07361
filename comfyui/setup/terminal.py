# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints a secret where only the PC's owner reads it.

ComfyUI and ComfyUI-Manager replace sys.stdout and sys.stderr, and copy their text and that of logging to routes and
files that any visitor can read. Neither sees a write to a file descriptor.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys

import folder_paths

from .owner_codes import CodeError

STANDARD_ERROR = 2
CONSOLE = "CONOUT$" if sys.platform == "win32" else "/dev/tty"
NO_TERMINAL = (
    "The code cannot be shown, because ComfyUI has no terminal, and its error output is discarded or is a file that "
    "visitors could download. Start ComfyUI in a terminal, or send its output to a file outside its folders."
)


def print_secret(text: str) -> None:
    """Writes an ASCII text to the standard error and the console. It raises CodeError if neither takes it.

    A container or a service has only the standard error. The console is for a ComfyUI whose output is redirected. It
    is not enough alone, because a launcher may hide it.
    """
    data = text.encode("ascii")
    is_printed = False
    with contextlib.suppress(OSError):
        if _is_private(STANDARD_ERROR):
            is_printed = os.write(STANDARD_ERROR, data) > 0
    if not (is_printed and os.isatty(STANDARD_ERROR)):
        with contextlib.suppress(OSError), open(CONSOLE, "r+b", buffering=0) as console:
            is_printed = bool(console.write(data.replace(b"\n", b"\r\n"))) or is_printed
    if not is_printed:
        raise CodeError(NO_TERMINAL)


def _is_private(descriptor: int) -> bool:
    """Returns whether the owner can read what the descriptor gets, and ComfyUI does not serve it."""
    target = os.fstat(descriptor)
    if stat.S_ISCHR(target.st_mode):  # The other character device that occurs is the null device.
        return os.isatty(descriptor)
    return not (stat.S_ISREG(target.st_mode) and _is_served(target))


def _is_served(target: os.stat_result) -> bool:
    """Compares files instead of paths, because only Linux names a descriptor's file."""
    served = (
        folder_paths.get_user_directory(),
        folder_paths.get_input_directory(),
        folder_paths.get_output_directory(),
        folder_paths.get_temp_directory(),
    )
    paths = (os.path.join(folder, name) for root in served for folder, _, names in os.walk(root) for name in names)
    for path in paths:
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(path), target):
                return True
    return False
