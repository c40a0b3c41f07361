# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each job of a worker its own value of PyTorch's fp16 accumulation, which is global in a process."""

from __future__ import annotations

from ...node_outputs.outputs import replaced_code
from ..protocol import messages


class Fp16Accumulation:
    """A job whose nodes are observed has the present value of its ComfyUI. Any other job has this child's first value.

    Only the thread that executes nodes uses it.
    """

    def __init__(self) -> None:
        self._initial = replaced_code.has_fp16_accumulation()
        self._applied = self._initial  # The cached nodes began with this value. A loader may have changed it since.

    def is_cache_stale(self, job: messages.JobRequest) -> bool:
        """Returns whether the cached outputs were computed with the value of an earlier job, which this one lacks."""
        return self._choose(job) not in (self._applied, replaced_code.has_fp16_accumulation())

    def apply(self, job: messages.JobRequest) -> None:
        """Sets a job's value.

        Call it only if no node is cached, because a cached loader may have chosen another one.
        """
        self._applied = self._choose(job)
        replaced_code.set_fp16_accumulation(self._applied)

    def _choose(self, job: messages.JobRequest) -> bool:
        return self._initial if job["adoptable"] is None else job["has_fp16_accumulation"]
