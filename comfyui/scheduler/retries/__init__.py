# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides when work has stalled, and when failed work is tried again."""
