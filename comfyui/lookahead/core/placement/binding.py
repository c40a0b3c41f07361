# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps ComfyUI's own sampling, encoding and decoding on its replica while the other replicas have jobs to do.

The cluster would otherwise send them to any replica that is between two steps.
"""

from __future__ import annotations

from ..actions import Bind
from ..state import State
from . import outlook


def update(state: State, is_between_samplings: bool = False) -> None:
    """The binding does not change during a sampling if that could move a row of a batch to another numerics class."""
    candidates = state.candidates
    if candidates.other_classes and state.running is not None and not is_between_samplings:
        return
    bind(state, candidates.home[0] if len(candidates.home) == 1 and _has_work(state) else "")


def bind(state: State, gpu: str) -> None:
    if gpu != state.bound_gpu:
        state.bound_gpu = gpu
        state.outbox.add(Bind(gpu))


def _has_work(state: State) -> bool:
    if state.list_active_jobs():
        return True
    return state.pool.ready_count > 0 and bool(outlook.make_schedule(state, needs_inputs=False).assignments)
