# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Words the advice to convert a pickle file. The program of the pack's archive or wheel is on no PATH."""

from __future__ import annotations

import os
import re
import shlex
import sys

from . import bundle, installed

MANUAL = 'as the manual describes under "Convert a PyTorch file"'


def describe_command(arguments: str = "FILE") -> str:
    """Returns the words that follow "convert it": the command with the program's full path, or a page of the manual."""
    bundled = (bundle.find_folder() or bundle.FOLDER) / installed.NAME
    programs = [bundled] if os.path.isfile(bundled) else installed.list_programs()
    return f"with `{_quote_path(str(programs[0]))} models convert {arguments}`" if programs else MANUAL


def _quote_path(path: str) -> str:
    if sys.platform == "win32":  # PowerShell reads a quoted path as a text, so it is quoted only if necessary.
        return f'"{path}"' if re.search(r"[ &()]", path) else path
    return shlex.quote(path)
