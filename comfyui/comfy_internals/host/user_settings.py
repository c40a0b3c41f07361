# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads and changes the settings that ComfyUI's page stores."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Any

import folder_paths

from . import migration, private_file


def find_file() -> str:
    return os.path.join(folder_paths.get_user_directory(), "default", "comfy.settings.json")


def read() -> dict[str, Any] | None:
    """Returns the settings by id, or None if they are unreadable. ComfyUI empties their file before it writes it."""
    try:
        with open(find_file(), encoding="utf-8-sig") as file:
            return dict(json.load(file))
    except FileNotFoundError:
        return {}
    except (OSError, RecursionError, TypeError, ValueError):
        return None


def write(name: str, value: Any) -> bool:
    """Changes one setting, as write_all does."""
    return write_all({name: value})


def write_all(values: dict[str, Any]) -> bool:
    """Changes settings in one write.

    Returns False, and changes nothing, if the others are unreadable. Raises OSError.
    """
    if (stored := read()) is None:
        return False
    _replace({**stored, **values})
    return True


def delete(is_deleted: Callable[[str], bool]) -> None:
    """Deletes settings by their ids, unless the file is unreadable. Raises OSError."""
    if (stored := read()) is not None and any(map(is_deleted, stored)):
        _replace({name: value for name, value in stored.items() if not is_deleted(name)})


def migrate() -> None:
    """Converts the settings of an earlier release. Call it before a page can store any. Raises OSError."""
    if (stored := read()) is not None and (current := migration.migrate_settings(stored)) != stored:
        _replace(current)


def _replace(settings: dict[str, Any]) -> None:
    private_file.write(os.path.realpath(find_file()), json.dumps(settings, indent=4))
