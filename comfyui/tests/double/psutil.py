# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: a PC with plenty of free memory, whatever else the test's machine runs."""

import types


def virtual_memory():
    return types.SimpleNamespace(total=64 << 30, available=48 << 30)


def net_connections(kind):
    return []


class Error(Exception):
    pass


class Process:
    def __init__(self, pid=None):
        self.pid = pid

    def children(self, recursive):
        return []

    def cpu_times(self):
        return types.SimpleNamespace(user=0.0, system=0.0)

    def memory_info(self):
        return types.SimpleNamespace(rss=256 << 20)
