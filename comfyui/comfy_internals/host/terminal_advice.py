# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Removes the advice for a terminal from the cluster's texts. After a setup by clicks, distorch is on no PATH.

The coordinator and the agents put each command in backticks, and their advice in a clause of its own.
"""

from __future__ import annotations

import re
from typing import Any

COMMAND = re.compile(r"`distorch [a-z]")
# The separators are kept in the result of a split. A parenthesis belongs to no clause, so that it stays paired.
SEPARATOR = re.compile(r"(; |\. |[()])")
ALTERNATIVE = re.compile(r", or (pass )?`(distorch |--)[^`]*`")
FALLBACK = "ComfyUI's log has the details."


def remove_commands(content: Any, fallback: str = FALLBACK) -> Any:
    """Returns a JSON value whose strings lack the clauses that name one of distorch's commands.

    fallback replaces a string of which nothing remains.
    """
    if isinstance(content, dict):
        return {key: remove_commands(value, fallback) for key, value in content.items()}
    if isinstance(content, tuple):
        return tuple(remove_commands(value, fallback) for value in content)
    if isinstance(content, list):
        return [remove_commands(value, fallback) for value in content]
    if isinstance(content, str) and COMMAND.search(content):
        return _remove_clauses(content) or fallback
    return content


def remove_alternatives(text: str) -> str:
    """Returns the planner's instruction without the command or flag that follows its step in ComfyUI."""
    return ALTERNATIVE.sub("", text)


def _remove_clauses(text: str) -> str:
    parts = ["", *SEPARATOR.split(text)]
    kept = ""
    for separator, clause in zip(parts[::2], parts[1::2]):
        if not COMMAND.search(clause):
            kept += separator + clause
        elif separator in ("(", ")"):
            kept += separator
    kept = kept.replace("(; ", "(").replace(" ()", "").lstrip(";. ")
    if kept and text.endswith(".") and not kept.endswith("."):
        return kept + "."
    return kept
