# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the core of sampling ahead against simulated households, in virtual time. It needs neither ComfyUI nor PyTorch.

    python comfyui/tests/simulation [--households N] [--seed N] [--variant NAME] [PART ...]

household.py draws the GPUs, models, queues and evenings. world.py has the clock and plays the driver, children.py plays
the children and agents, executor.py plays ComfyUI, and user.py clicks at random. invariants.py checks each event's
actions. baselines.py runs the same prompts in ComfyUI alone and with a dispatcher. figures.py compares them.
scenes.py plays single changes, such as a restart, a break, a frozen process or a crash.
public_trace.py draws evenings from the shares of a hosted service's requests.
"""
