# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The nodes that a workflow can contain. registry.py lists them."""

CATEGORY = "distorch"  # in ComfyUI's menu of nodes
