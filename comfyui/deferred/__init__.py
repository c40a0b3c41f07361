# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps several tiles, images or context windows in flight, although ComfyUI asks for one at a time.

ComfyUI's own loop runs twice. A rehearsal, whose results are discarded, finds the coming model calls, and these are
sent ahead. The real loop then collects their answers in its usual order. It gets only finished tensors.
See docs/concepts/tiles-and-windows.md.
"""
