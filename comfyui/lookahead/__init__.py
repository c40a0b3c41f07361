# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Samples queued prompts ahead on idle GPUs. docs/design/prompts.md describes the behaviour.

A worker on each idle GPU runs a queued prompt with ComfyUI's own code, and ComfyUI keeps the outputs of its costly
nodes. At the prompt's turn, ComfyUI takes each of them only if its own inputs are the same. A worker that has computed
something else has only wasted an idle GPU's time. A second executor in ComfyUI's own process would be unsafe, because
progress, interrupts and the random generator are global.

A worker is a confined child process on this PC, or a guest on another one.
docs/design/node-outputs.md describes their results.

The folders, each of which imports only earlier ones:

    core       makes every decision, without I/O, threads or a clock
    view       describes the core's state for the user
    protocol   the messages between ComfyUI and a child
    calls      gives keys to samplings, encodings and decodings, in ComfyUI and in a child
    variables  compares the variables that a node has used
    outputs    the keys and results of adopted nodes
    driver     reads the queue and the cluster for the core, and carries out its actions
    executor   runs on ComfyUI's execution thread
    child      runs in a child process

reasons.py has the words for the core's typed reasons.
"""
