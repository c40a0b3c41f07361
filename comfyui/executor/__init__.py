# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs ComfyUI's prompts with the help of idle GPUs. docs/design/prompts.md describes the behaviour.

A worker on each idle GPU runs a queued prompt with ComfyUI's own code, and ComfyUI keeps the outputs of its costly
nodes. At the prompt's turn, ComfyUI takes each of them only if its own inputs are the same. A worker that has computed
something else has only wasted an idle GPU's time. A second executor in ComfyUI's own process would be unsafe, because
progress, interrupts and the random generator are global.

The files of this folder run on ComfyUI's execution thread. They report each prompt to the scheduler, and adopt its
job's outputs. The folder driver runs the scheduler on other threads. installation.py connects both to ComfyUI.
"""
