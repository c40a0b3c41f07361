# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Locates the distorch program that the node pack's archive contains. setup/program.py installs it."""

import os
import pathlib

FOLDER = pathlib.Path(__file__).absolute().parents[1] / "bin"


def is_bundled() -> bool:
    """Returns whether the pack came with a program, whether or not that can run."""
    return os.path.isdir(FOLDER)
