# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sets up a PC from the sidebar tab. docs/guides/comfyui.md describes the behaviour.

The setup manager, `distorch setup --pipe`, makes the decisions and describes its state as a screen. program installs
it, pipe talks to one of its processes, and supervisor owns the state. screens has the screens for the time without a
manager, and marker records that the manager starts with ComfyUI. routes serves the page, behind guard.
gpu_count decides whether the PC can help itself, and visibility keeps ComfyUI's choice of a GPU from the manager.
"""
