# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Asks the coordinator for its forecasts of a prompt."""

from __future__ import annotations

from ..core import actions
from ..core.estimates import Estimates
from . import gpus


def read(action: actions.ReadEstimates, usage: gpus.Usage) -> Estimates:
    """No coordinator has such a forecast yet, so only measurements choose a route."""
    return Estimates()
