# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Measures prompts and queues, and compares them with ComfyUI alone. docs/design/routes.md has the rules.

A baseline is the shortest time that a node has taken with ComfyUI's own models. keys identifies equal work, baselines
stores the times, steps times the steps of one node, timing measures one prompt, queues adds prompts up, and wording
formats the results. The executor's dispatcher owns all prompts and queues, and only ComfyUI's execution thread
changes them.
"""
