# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks of a guest child on a second PC, which has its own ComfyUI, files and simulated GPU."""
