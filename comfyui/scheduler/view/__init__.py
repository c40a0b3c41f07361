# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the core's state for the tab and for ComfyUI's history. It runs under the core's lock, and does no I/O."""
