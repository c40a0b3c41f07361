# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts and ends the children of each GPU, and their jobs."""
