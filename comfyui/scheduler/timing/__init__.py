# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Measures prompts, and forecasts how long they take on each GPU."""
