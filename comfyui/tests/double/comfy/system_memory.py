# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the RAM of a PC that is in no container."""

import psutil


def virtual_memory_total():
    return psutil.virtual_memory().total


def virtual_memory_available():
    return psutil.virtual_memory().available
