# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the user's setting, and the parts of ComfyUI's configuration that a child must share."""

from __future__ import annotations

import json
import os
import sys
from typing import Any

import folder_paths

SETTING = "distorch.sampleAhead"
FOLDERS = ("input", "output", "temp", "user")


def is_enabled() -> bool:
    try:
        path = os.path.join(folder_paths.get_user_directory(), "default", "comfy.settings.json")
        with open(path, encoding="utf-8-sig") as file:
            return json.load(file).get(SETTING) is not False
    except (OSError, ValueError, AttributeError):
        return True


def describe_comfyui(packs: list[str]) -> dict[str, Any]:
    """Returns the first message to a child. The flags matter because the noise of some samplers depends on the device."""
    listed = folder_paths.folder_names_and_paths.items()
    # ComfyUI's folder comes first. Other packs put their folders in front of it, and many have a nodes.py.
    root = os.path.dirname(os.path.abspath(folder_paths.__file__))
    return {
        "argv": sys.argv,
        "path": [root, *(str(path) for path in sys.path)],
        "model_folders": {name: [[str(path) for path in paths], sorted(kinds)] for name, (paths, kinds) in listed},
        "folders": {name: getattr(folder_paths, f"get_{name}_directory")() for name in FOLDERS},
        "packs": packs,
        "package": __package__,
    }
