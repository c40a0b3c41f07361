# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides the steps of one sampling between ComfyUI and a worker. docs/design/routes.md describes it."""
