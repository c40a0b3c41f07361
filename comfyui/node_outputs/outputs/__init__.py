# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets ComfyUI take the outputs of a costly node from a worker, whichever pack that node belongs to.

Both processes describe the node's inputs from their own values. docs/design/node-outputs.md has the rules.
"""
