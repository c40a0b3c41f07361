# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the core of sampling ahead against simulated households, in virtual time. It needs neither ComfyUI nor PyTorch.

    python comfyui/tests/simulation [--households N] [--seed N]

household.py draws the GPUs, models and queues. world.py plays the driver, ComfyUI and the children for the core.
baselines.py runs the same queues in ComfyUI alone and with a dispatcher. figures.py compares them.
"""
