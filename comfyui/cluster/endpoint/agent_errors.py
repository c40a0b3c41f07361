# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the recent warnings and errors of the cluster's agents."""

from __future__ import annotations

from typing import Any

from ..client import Client

FIELDS = ("time", "node", "level", "text", "count", "traceback")


def list_agent_errors(client: Client, timeout: float) -> list[dict[str, Any]]:
    """Returns the entries of all nodes, the oldest first. The coordinator leaves out prompts and secrets.

    It raises ClusterError without a coordinator.
    """
    entries = client.get("/v1/agent-errors", timeout)["errors"]
    return [{name: entry[name] for name in FIELDS if name in entry} for entry in entries]
