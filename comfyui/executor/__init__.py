# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs on ComfyUI's execution thread. It reports each prompt to the core, and adopts its job's outputs."""
