# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the joining of weights."""

from . import LocalOnly


def cat_tensors(tensors):
    raise LocalOnly
