# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from collections.abc import Hashable

from ..lru import LRU
from .row_proofs import RowProofs

MAX_COMBINATIONS = 64

# They have passed the block check. Each has the seconds of a whole step, divided by its Member.value_count.
checked_combinations: LRU[Hashable, float]
row_proofs: RowProofs
