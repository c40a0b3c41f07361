# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides where each prompt runs: it lists the options, filters them, and schedules the queue."""
