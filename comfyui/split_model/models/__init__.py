# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the MODEL, CLIP and VAE objects that ComfyUI's nodes receive, and their ModelPatchers."""
