# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps a test with the built-in demo model from disturbing the user's models."""

from __future__ import annotations

import urllib.parse

from ..client import Client
from ..cluster import DEMO
from ..errors import ClusterError
from . import exclusion

TIMEOUT_SECONDS = 10.0
NEEDED_BYTES = 256 << 20  # far more than a plan of the demo model takes in either form


def has_free_memory(client: Client, gpu: str) -> bool:
    """Returns False if loading the demo model on a PC or a GPU could evict another model. It raises ClusterError."""
    node, _, name = gpu.partition("/")
    pcs = client.get("/v1/nodes", TIMEOUT_SECONDS)["nodes"]
    devices = [device for pc in pcs if pc["name"] == node for device in pc["devices"] if name in ("", device["name"])]
    return all(device["free"] >= min(NEEDED_BYTES, device["memory"]) for device in devices)


def release(client: Client, gpu: str) -> None:
    """Removes this client's demo deployments that are limited to a PC or a GPU. It raises ClusterError."""
    node, _, device = gpu.partition("/")
    own = client.get("/v1", TIMEOUT_SECONDS)["client"]["name"]
    for deployment in client.get("/v1/deployments", TIMEOUT_SECONDS)["deployments"]:
        spec = deployment["spec"]
        excludes = spec.get("excludes")  # a user's demo workflow has none
        if deployment["client"] != own or spec["model"] != DEMO or not excludes:
            continue
        if exclusion.is_excluded(excludes, node, device):
            continue
        route = "/v1/deployments/" + urllib.parse.quote(deployment["name"], safe="")
        try:
            client.call("DELETE", route, timeout=TIMEOUT_SECONDS)
        except ClusterError as e:
            if e.code != "not_found":
                raise
