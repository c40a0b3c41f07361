# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The nodes that a workflow can contain, in addition to those in nodes.py, demo.py and text.py."""

CATEGORY = "distorch"  # in ComfyUI's menu of nodes
