# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the results of other PCs with ComfyUI's own. docs/concepts/automatic-check.md describes the automatic check."""
