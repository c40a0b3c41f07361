# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: a condition that is the same for every row of a batch."""

from __future__ import annotations


class CONDConstant:
    def __init__(self, cond: object) -> None:
        self.cond = cond
