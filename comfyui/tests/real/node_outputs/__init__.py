# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the node outputs that ComfyUI takes from a second simulated GPU with those of freshly loaded models."""
