# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .loops import Deployments

prefetching_parts: Deployments
