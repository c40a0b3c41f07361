# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Treats the variables that a node's code uses as further inputs and outputs of that node.

A child observes them with watch.py, and ComfyUI compares them with usage.py. docs/design/node-outputs.md has the rules.
"""
