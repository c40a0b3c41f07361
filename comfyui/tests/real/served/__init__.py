# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares prompts that another PC has computed with ComfyUI alone. Both PCs compute in float32."""
