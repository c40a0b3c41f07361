# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Locates the distorch program that the node pack's archive contains. setup/program.py installs it."""

from __future__ import annotations

import os
import pathlib

FOLDER = pathlib.Path(__file__).absolute().parents[1] / "bin"


def is_bundled() -> bool:
    """Returns whether the pack came with a program, whether or not that can run."""
    return os.path.isdir(FOLDER)


def find_clone() -> pathlib.Path | None:
    """Returns the repository's folder if ComfyUI has loaded the pack through a clone of it in custom_nodes."""
    root = FOLDER.parents[1]
    return root if __package__.endswith(".comfyui.host") and os.path.isfile(root / "go.mod") else None


def is_set_up_in_tab() -> bool:
    """Returns whether the setup screen is the pack's only instruction. Other packs also ask for a connection line."""
    return is_bundled() or find_clone() is not None
