# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: a PC with plenty of free memory, whatever else the test's machine runs."""

import types


def virtual_memory():
    return types.SimpleNamespace(total=64 << 30, available=48 << 30)


class Process:
    def memory_info(self):
        return types.SimpleNamespace(rss=256 << 20)
