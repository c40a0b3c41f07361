# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns clauses, which the log shows as they are, and names into parts of sentences for the user."""

from __future__ import annotations

from collections.abc import Sequence

MAX_NAMED_GPUS = 3


def capitalise(clause: str) -> str:
    """The product's name stays in lower case. A cause that was written to follow "because" may need that word."""
    if clause.startswith("of "):
        return f"Because {clause}"
    return clause if clause.startswith("distorch") else clause[:1].upper() + clause[1:]


def join_gpus(gpus: Sequence[str]) -> str:
    """Returns a text such as "den and attic", or the number of many GPUs. gpus must not be empty."""
    names = " and ".join(filter(None, (", ".join(gpus[:-1]), gpus[-1])))
    return names if len(gpus) <= MAX_NAMED_GPUS else f"{len(gpus)} GPUs"
