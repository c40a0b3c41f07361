# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps a file name in one of the pack's errors from ending ComfyUI's prompt thread."""

import io
import sys


def escape_unencodable_characters() -> None:
    """Makes ComfyUI's output streams escape a character that their encoding lacks, instead of raising.

    Redirected output on Windows has a code page such as cp1252, and ComfyUI's log replaces the streams by strict ones.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.errors == "strict":
            stream.reconfigure(errors="backslashreplace")
