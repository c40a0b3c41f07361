# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Locates the distorch program that the node pack's archive or wheel contains. setup/program.py installs it."""

from __future__ import annotations

import os
import pathlib

from . import wheel

FOLDER = pathlib.Path(__file__).absolute().parents[2] / "bin"


def is_bundled() -> bool:
    """Returns whether the pack came with a program, whether or not that can run."""
    return os.path.isdir(FOLDER)


def find_folder() -> pathlib.Path | None:
    """Returns the folder with the program and its manifest: the archive's, or else the wheel's."""
    if is_bundled():
        return FOLDER
    installation = wheel.find_installation()
    return installation.folder if installation else None


def find_clone() -> pathlib.Path | None:
    """Returns the repository's folder if ComfyUI has loaded the pack through a clone of it in custom_nodes."""
    root = FOLDER.parents[1]
    return root if __package__.endswith(".comfyui.comfy_internals.host") and os.path.isfile(root / "go.mod") else None


def is_set_up_in_tab() -> bool:
    """Returns whether the setup screen is the pack's only instruction. Other packs also ask for a connection line."""
    return is_bundled() or find_clone() is not None or wheel.read_requirement() is not None
