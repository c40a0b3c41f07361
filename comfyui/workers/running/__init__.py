# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Calls ComfyUI's executor, and runs tasks on its thread. Both ComfyUI and a worker use this package."""
