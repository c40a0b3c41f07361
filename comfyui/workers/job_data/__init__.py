# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prepares a job's request and files, and stores its results."""
