# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lists the pack's source files, so that a rule covers each new package."""

import pathlib

PACK = pathlib.Path(__file__).resolve().parents[1]


def list_files():
    return sorted(file for file in PACK.rglob("*.py") if PACK / "tests" not in file.parents)
