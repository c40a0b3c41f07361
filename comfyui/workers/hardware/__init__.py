# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the GPUs and the memory of this PC and of the cluster."""
