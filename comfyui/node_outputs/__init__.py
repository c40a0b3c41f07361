# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides whether ComfyUI may adopt the outputs of a worker's node. docs/design/node-outputs.md has the rules.

    calls      gives keys to samplings, encodings and decodings, in ComfyUI and in a worker
    variables  compares the variables that a node has used
    outputs    the keys and results of adopted nodes
"""
