# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Answers a coordinator that uses this ComfyUI as a worker of its farm."""
