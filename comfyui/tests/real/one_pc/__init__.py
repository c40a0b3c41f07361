# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A real ComfyUI with jobs, on one PC with two simulated GPUs and finite RAM."""
