# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads a prompt's nodes and files, and makes its plan."""
