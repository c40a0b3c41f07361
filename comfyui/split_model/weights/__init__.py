# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Applies patches, merges and hooks to weights that are on the cluster, and moves weights there and back."""
