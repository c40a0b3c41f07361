# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns a clause, which the log shows as it is, into the start of a sentence for the tab."""

from __future__ import annotations


def capitalise(clause: str) -> str:
    """The product's name stays in lower case."""
    return clause if clause.startswith("distorch") else clause[:1].upper() + clause[1:]
