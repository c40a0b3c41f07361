# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives each job of a worker its own values of PyTorch's settings, which are global in a process."""

from __future__ import annotations

from ...node_outputs.outputs import torch_settings
from ..protocol import messages


class JobSettings:
    """A job whose nodes are observed has the present values of its ComfyUI. Any other has this worker's first values.

    Only the thread that executes nodes uses it.
    """

    def __init__(self) -> None:
        self._initial = torch_settings.read()
        self._applied = self._initial  # The cached nodes began with these values. A loader may have changed one since.

    def is_cache_stale(self, job: messages.JobRequest) -> bool:
        """Returns whether the cached outputs were computed with the values of an earlier job, which this one lacks."""
        return self._choose(job) not in (self._applied, torch_settings.read())

    def apply(self, job: messages.JobRequest) -> None:
        """Sets a job's values.

        Call it only if no node is cached, because a cached loader may have chosen others.
        """
        self._applied = self._choose(job)
        torch_settings.write(self._applied)

    def _choose(self, job: messages.JobRequest) -> dict[str, str]:
        return self._initial if job["adoptable"] is None else job["torch_settings"]
