# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Adapters to the ComfyUI process and its operating system. They send nothing to the cluster."""
