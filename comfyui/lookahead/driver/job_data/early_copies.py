# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts the copies of a workflow's files while no child is ready, and reads their progress for the tab."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence

from ....endpoint import state as endpoint_state
from ....errors import ClusterError
from ....prompts.plan import Plan
from ...core.gpus import find_node
from ...view.activities import Copy
from . import copies

READ_SECONDS = 2.0  # between two readings of the progress


class EarlyCopies:
    """Only the planning thread calls follow, without the lock. Any thread may read progress."""

    def __init__(self) -> None:
        self.progress: tuple[Copy, ...] = ()
        self._starter = copies.CopyStarter()
        self._next_reading = -math.inf

    def follow(self, now: float, wanted: Sequence[tuple[Plan, str]], loading: Sequence[str]) -> None:
        """wanted has the workflows that each GPU will need.

        loading has the GPUs whose job copies and loads by itself.
        """
        for plan, gpu in wanted:
            if split := plan.find_split():
                self._starter.start(split.replacements, find_node(gpu))
        machines = sorted(set(map(find_node, (*loading, *(gpu for _, gpu in wanted)))))
        if not machines:
            self.progress = ()
        elif now >= self._next_reading:
            self._next_reading = now + READ_SECONDS
            self.progress = self._read_progress(machines)

    def _read_progress(self, machines: Sequence[str]) -> tuple[Copy, ...]:
        with contextlib.suppress(ClusterError):  # the tab reports a cluster that does not answer
            readings = (copies.read_progress(endpoint_state.cluster.client(), machine) for machine in machines)
            return tuple(filter(None, readings))
        return ()
