# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds out with one request whether a loader's file was replaced. ComfyUI asks that before every prompt."""

from __future__ import annotations

from collections.abc import Callable

from ...errors import ClusterError
from ..cluster import Cluster


class Revisions:
    """Remembers the file that each name meant last."""

    def __init__(self) -> None:
        self._ids: dict[tuple[str, str], str] = {}  # by folder and name

    def check_known(self, cluster: Cluster, folder: str, name: str) -> str | None:
        """Returns the revision of a file that resolve() has found, or None if the name may mean another one now."""
        if (folder, name) not in self._ids:
            return None
        try:
            found = cluster.check(name, folder)
        except ClusterError as e:
            if e.code not in ("not_found", "bad_request", "conflict"):
                raise
            found = None
        return f"{found['id']}:{found['revision']}" if found and found["id"] == self._ids[folder, name] else None

    def resolve(self, cluster: Cluster, folder: str, name: str, find_id: Callable[[], str]) -> str:
        """Returns a text that changes when a file is replaced.

        find_id fetches the header, and is called only if needed.
        """
        if revision := self.check_known(cluster, folder, name):
            return revision
        file_id = self._ids[folder, name] = find_id()
        # If the name has come to mean another file meanwhile, only the id finds this one.
        return self.check_known(cluster, folder, name) or f"{file_id}:{cluster.check(file_id)['revision']}"
