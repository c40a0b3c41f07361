# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The driver, which connects the core to ComfyUI and the cluster."""
