# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the results of other PCs with ComfyUI's own. docs/design/checks.md describes the automatic check.

lookahead has a worker repeat one of ComfyUI's prompts, and automatic judges the results.
verdict and model_changes decide what a difference means. store owns the outcomes, and status shows them.
built_in records the check that each child and guest makes by itself.
This package builds on executor, which knows it only through the interfaces of installation.py.
"""
