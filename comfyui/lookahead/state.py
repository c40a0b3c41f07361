# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from .installation import Installation

installation: Installation
# Returns the node classes that a child needs for checks. It gets a function that reports a messages.CheckResult.
make_check_nodes: Callable[[Callable[[float | None, str], None]], dict[str, type]]
