# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the progress of the files that other PCs copy for their jobs, for the tab."""

from __future__ import annotations

import contextlib
import math
import urllib.parse
from collections.abc import Sequence

from ...cluster.client import Client
from ...cluster.endpoint import faults
from ...cluster.endpoint import state as endpoint_state
from ...errors import ClusterError
from ...scheduler.gpus import find_node
from ...scheduler.view.activities import Copy

READ_SECONDS = 2.0  # The progress is read this often.
TIMEOUT_SECONDS = 5.0


class Copies:
    """Only the planning thread calls follow, without the lock. Any thread may read progress."""

    def __init__(self) -> None:
        self.progress: tuple[Copy, ...] = ()
        self._next_reading = -math.inf

    def follow(self, now: float, loading: Sequence[str]) -> None:
        """loading has the GPUs whose job may be copying files."""
        machines = sorted(set(map(find_node, loading)))
        if not machines:
            self.progress = ()
        elif now >= self._next_reading:
            self._next_reading = now + READ_SECONDS
            self.progress = _read_all(machines)


def _read_all(machines: Sequence[str]) -> tuple[Copy, ...]:
    with contextlib.suppress(ClusterError):  # the tab reports a cluster that does not answer
        return tuple(filter(None, (read_progress(endpoint_state.cluster.client(), machine) for machine in machines)))
    return ()


def read_progress(client: Client, node: str) -> Copy | None:
    """Returns the progress of the files that a PC is copying, or None if there are none. It raises ClusterError."""
    try:
        progress = client.get(f"/v1/nodes/{urllib.parse.quote(node, safe='')}/copies", TIMEOUT_SECONDS)
    except ClusterError as e:
        if e.code == "not_found":  # the PC has left
            return None
        raise
    if not progress["total_bytes"]:
        return None
    copy = Copy(node, progress["copied_bytes"], progress["total_bytes"], progress["seconds_left"])
    if progress.get("error") and not copy.seconds_left:
        return copy._replace(failure=faults.SUMMARIES["copy"].format(node=node), error=progress["error"])
    return copy
