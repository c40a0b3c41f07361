# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sets up a PC from the sidebar tab. docs/reference/setup.md describes the behaviour.

The setup manager, `distorch setup --pipe`, makes the decisions and describes its state as a screen. program installs
it, pipe talks to one of its processes, and supervisor owns the state. screens has the screens for the time without a
manager, and marker records that the manager starts with ComfyUI. routes serves the page, behind guard.
guard recognises the owner with local_proxy, or by a code that owner_codes prints with terminal. line_question asks the
owner about another cluster. demo_weights reads the demo model.
updates detects an outdated program. building builds it in a clone, and install_steps words the fix for other packs.
visibility keeps ComfyUI's choice of a GPU from the manager.
"""
