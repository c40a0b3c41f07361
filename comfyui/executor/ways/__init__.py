# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The four ways to compute a prompt. Each is a subclass of way.Way, and choice.py chooses one for each run.

    alone.py           ComfyUI computes with its own models.
    adopted_job.py     A worker runs nodes, and ComfyUI adopts their outputs.
    shared_forward.py  ComfyUI and a worker divide the rows of each step.
    split_model.py     ComfyUI's process calls the agents.
"""
