# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Whole queues, through the hooks, real children and a real cluster."""
