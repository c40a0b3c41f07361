# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the recent warnings and errors of the cluster's agents."""

from __future__ import annotations

import time
from typing import Any

from ..client import Client
from ..cluster import lacks_route
from ..errors import ClusterError

FIELDS = ("time", "node", "level", "text", "count", "traceback")


def list_agent_errors(client: Client, timeout: float) -> list[dict[str, Any]]:
    """Returns the entries of all nodes, the oldest first. The coordinator leaves out prompts and secrets.

    An older coordinator knows only the devices that are lost now. It raises ClusterError without a coordinator.
    """
    try:
        entries = client.get("/v1/agent-errors", timeout)["errors"]
    except ClusterError as e:
        if not lacks_route(e):
            raise
        return _list_lost_devices(client, timeout)
    return [{name: entry[name] for name in FIELDS if name in entry} for entry in entries]


def _list_lost_devices(client: Client, timeout: float) -> list[dict[str, Any]]:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    entries = []
    for node in client.get("/v1/nodes", timeout)["nodes"]:
        for device in node.get("devices") or []:
            if device.get("lost"):
                text = f"device {device['name']} is lost: {device['lost']}"
                entries.append({"time": now, "node": node["name"], "level": "warn", "text": text, "count": 1})
    return entries
