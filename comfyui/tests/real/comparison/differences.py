# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the intended differences from the manual, which is their only list."""

import re
from pathlib import Path

PAGE = Path(__file__).resolve().parents[4] / "docs" / "reference" / "comfy-differences.md"


def require_documented(name: str) -> str:
    """Returns the name of a difference that a test tolerates. Raises unless the page has a row for it."""
    if not re.search(rf"^\| `{re.escape(name)}` \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE):
        raise LookupError(f"{PAGE} has no row for the difference {name}: add one, or fix the endpoint")
    return name
