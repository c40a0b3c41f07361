# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells this PC's agent about the children, so that it mistakes none for a game and the dashboard shows them.

The reports also say when ComfyUI loads its own models. The agent's background hashing and copies then yield to it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping

from ...cluster.endpoint import state as endpoint_state

log = logging.getLogger("distorch")

# These are the seconds between two reports. The agent forgets a child after 15 s, and a load after 3 s.
WORKING_SECONDS = 2.0
IDLE_SECONDS = 5.0
TIMEOUT_SECONDS = 4.0
LATE_SECONDS = 1.5  # The agent marks a GPU after 2 s of unknown load.
MARK_SECONDS = 150.0  # It keeps that mark for two minutes, and needs some seconds to notice a change.


class ChildReports:
    """One thread calls report. Any thread may call the other methods."""

    def __init__(
        self, read_children: Callable[[], Mapping[str, bool]], clock: Callable[[], float] = time.monotonic
    ) -> None:
        """read_children returns by GPU UUID whether the child there has a job."""
        self._read_children = read_children
        self._clock = clock
        self._wake = threading.Event()
        self._is_loading = False
        self._working: list[str] = []  # The UUIDs of the GPUs that had a job in the latest report.
        self._unconfirmed: Mapping[str, float] = {}  # By UUID: the time of the latest such job. It is only replaced.

    def start(self) -> None:
        threading.Thread(target=self._report_forever, name="distorch-child-reports", daemon=True).start()

    def wake(self) -> None:
        """Is called when a child or a job begins or ends. It never blocks."""
        self._wake.set()

    def set_loading(self, is_loading: bool) -> None:
        """Records whether ComfyUI loads its own models. It never blocks."""
        has_begun = is_loading and not self._is_loading
        self._is_loading = is_loading
        if has_begun:
            self.wake()

    def list_unconfirmed(self) -> frozenset[str]:
        """Returns the UUIDs of the GPUs that the agent may have marked because it did not know about a job."""
        now = self._clock()
        return frozenset(uuid for uuid, last in self._unconfirmed.items() if now - last < MARK_SECONDS)

    def report(self) -> float | None:
        """Returns the seconds until the next report, or None if there is nothing to report."""
        children = {**dict.fromkeys(self._working, False), **self._read_children()}  # A killed child's job has ended.
        is_loading = self._is_loading
        if not children and not is_loading:
            return None
        self._working = [uuid for uuid, has_job in children.items() if has_job]
        start = self._clock()
        before = self._unconfirmed
        self._unconfirmed = {**before, **dict.fromkeys(self._working, start)}
        listed = [{"gpu_uuid": uuid, "working": has_job} for uuid, has_job in children.items()]
        body = {"children": listed, "loading": is_loading}
        try:
            endpoint_state.cluster.client().send("PUT", "/v1/client/children", body, TIMEOUT_SECONDS)
        except Exception as error:  # The thread must outlast an unusable connection.
            log.debug("distorch: the agent of this PC has not accepted a report: %s", error)
        else:
            if self._clock() - start < LATE_SECONDS:
                self._unconfirmed = before
        return WORKING_SECONDS if self._working or is_loading else IDLE_SECONDS

    def _report_forever(self) -> None:
        while True:
            self._wake.clear()
            self._wake.wait(self.report())
