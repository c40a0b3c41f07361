# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs in a child process, which begins in lookahead/child/program.py."""
