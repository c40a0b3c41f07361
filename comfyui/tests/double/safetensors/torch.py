# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: saving returns the values that the file would hold."""


def save_file(tensors, filename, metadata=None):
    return tensors
