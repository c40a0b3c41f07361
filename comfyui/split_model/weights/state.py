# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Declares the objects in which this layer keeps the state of the process. startup.py creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from threading import Lock

    from .module_copies import Originals

keyframe_lock: Lock  # guards ComfyUI's keyframes, which the threads of a step's conditions share
originals: Originals
weight_guard_lock: Lock  # guards the checks of all WeightGuards, which may watch the same tensors
