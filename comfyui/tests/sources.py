# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the pack's source files, so that a rule covers each new package."""

import pathlib

PACK = pathlib.Path(__file__).resolve().parents[1]


def list_files():
    return sorted(file for file in PACK.rglob("*.py") if PACK / "tests" not in file.parents)


def read_files() -> dict[str, str]:
    """Returns the text of each file by its path within the pack."""
    return {file.relative_to(PACK).as_posix(): file.read_text(encoding="utf-8") for file in list_files()}


def is_declaration(path: str) -> bool:
    """Returns whether a file only declares objects that startup.py creates. The scheduler's state.py has a class."""
    return path.endswith("/state.py") and path != "scheduler/state.py"
