# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Limits the forwards that are sent ahead, and the memory that they hold."""

from __future__ import annotations

from ...cluster.cluster import Target
from ..forwards import replicas

FORWARDS_PER_REPLICA = 2  # one is computed while the other is recorded or transferred
MAX_FORWARDS = 12  # the client has 16 threads, and needs some for other requests
MAX_BYTES = 1 << 30  # of inputs and outputs. No further call starts once those in flight have this many.


def has_capacity(target: Target, forwards: int, size: int) -> bool:
    """Returns whether another call may start while this many forwards and bytes have not been collected."""
    return forwards < min(FORWARDS_PER_REPLICA * replicas.count_ready(target), MAX_FORWARDS) and size < MAX_BYTES
