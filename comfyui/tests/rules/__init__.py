# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack's layers, its released names, and its boundary to ComfyUI."""
