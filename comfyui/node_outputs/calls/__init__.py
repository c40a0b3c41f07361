# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a key to a call of a model, by which ComfyUI and a child find out that they make the same call.

Both processes compute the key from their own values. docs/design/node-outputs.md describes what it covers.
"""
