# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs jobs with ComfyUI's own code on other GPUs. docs/design/prompts.md describes the behaviour.

A worker is a confined child process on this PC, or a guest on another one.

    confinement  limits the files, programs and connections of a worker
    protocol     the messages between ComfyUI and a worker
    running      calls ComfyUI's executor, in ComfyUI and in a worker
    planning     reads a prompt's nodes and files
    hardware     reads GPUs and memory
    job_data     prepares a job's request, and stores its results
    processes    starts and watches workers
    child        runs in a worker
"""
