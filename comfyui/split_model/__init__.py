# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes a model on the cluster's agents. Only ComfyUI's own process calls them.

patcher.py is the MODEL. remote.py and handwritten send a hand-written graph, and recording sends a recorded one.
The folders scheduler, node_outputs, shared_forward and workers never import this one.
"""
