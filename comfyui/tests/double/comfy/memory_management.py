# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: dynamic VRAM is on."""

aimdo_enabled = True
