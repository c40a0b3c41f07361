# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the version decides which entries of the pack's table apply."""

__version__ = "0.50.0"
