# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the cluster's nodes that run on this machine, and reports them to the coordinator.

The coordinator then knows which transfers need no network, and with which GPU a plan has to be compared. A reported
node never pauses for this ComfyUI's prompts.
"""

from __future__ import annotations

import functools
import ipaddress
import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import psutil

from ...errors import ClusterError
from .. import connection
from ..client import Client

VARIABLE = "DISTORCH_LOCAL_NODES"  # names of nodes on this machine, where addresses cannot tell (containers); "none"
REFRESH_SECONDS = 30.0  # an agent may start after ComfyUI
RETRY_SECONDS = 3.0  # while the coordinator or this machine's agent may be starting
AGENT_START_SECONDS = 300.0  # after connecting, for which an absent node may turn out to be this machine's
TIMEOUT_SECONDS = 4.0
COMMIT_SECONDS = 60.0  # An older reading of the commit limit is ignored.

log = logging.getLogger("distorch")


def own_address(host: str) -> bool:
    """Returns whether an address is this machine's. A socket can be bound only to those."""
    try:
        family, kind, proto, _, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, proto) as s:
            s.bind(where)
    except OSError:
        return False
    return True


class _CommitReading(NamedTuple):
    at: float
    free_bytes: int
    available_ram_bytes: int


class Machine:
    """This machine in one cluster. Its methods may be called from any thread."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.nodes: tuple[str, ...] = ()  # names of the local nodes, as of the last report
        # The node of `distorch up`, if that runs here. Without a network its address belongs to no machine.
        self.beside_coordinator: tuple[str, ...] = ()
        self.gpus: tuple[str, ...] = ()  # NODE/DEVICE of ComfyUI's own GPU, once it is known; the next report has it
        # Returns what another PC needs to install the same ComfyUI. It is slow, so only the reporting thread calls it.
        self.describe_comfyui: Callable[[], dict[str, Any]] = dict
        self._comfyui: dict[str, Any] = {}
        self._reported_comfyui: dict[str, Any] = {}
        self._commit: _CommitReading | None = None
        self._clock = clock
        self._lock = threading.Lock()
        self._client: Client | None = None
        self._connected_at = 0.0
        self._due = 0.0
        self._reported: tuple[str, ...] | None = None
        self._reported_gpus: tuple[str, ...] = ()
        # Keeps the first answer for a node's address.
        # After a DHCP change, another PC may still be listed with this one's.
        self._was_own_address = functools.lru_cache(1024)(lambda name, host: own_address(host))

    def is_local(self, node: dict[str, Any]) -> bool:
        """Returns whether a listed node runs on this machine."""
        named = os.environ.get(VARIABLE)
        if named is not None:
            return node.get("name") in [n.strip() for n in named.split(",")]
        if node.get("name") in self.beside_coordinator:
            return True
        host, _, _ = str(node.get("address") or "").rpartition(":")
        try:
            return self._was_own_address(str(node.get("name")), str(ipaddress.ip_address(host.strip("[]"))))
        except ValueError:  # a host name
            return bool(host) and own_address(host)

    def note_commit(self, listed: Iterable[dict[str, Any]]) -> None:
        """Keeps this machine's commit limit from the nodes that /v1/nodes has just listed."""
        for node in listed:
            if node.get("committable_bytes") and self.is_local(node):
                ram_bytes = psutil.virtual_memory().available
                self._commit = _CommitReading(self._clock(), node["committable_bytes"], ram_bytes)

    def estimate_free_commit(self) -> float:
        """Returns the further bytes that Windows can commit, or infinity if no limit is known.

        GPU memory counts too, because Windows may have to page it out. RAM taken since the reading is deducted.
        """
        reading = self._commit
        if reading is None or self._clock() - reading.at > COMMIT_SECONDS:
            return math.inf
        taken_bytes = max(0, reading.available_ram_bytes - psutil.virtual_memory().available)
        return float(max(0, reading.free_bytes - taken_bytes))

    def start_reporting(self, find_client: Callable[[], Client]) -> None:
        """Starts a thread that reports as soon as a connection exists, so that no prompt has to come first."""

        def report_forever() -> None:
            while True:
                self.report_if_connected(find_client)
                time.sleep(RETRY_SECONDS)

        threading.Thread(target=report_forever, name="distorch-machine", daemon=True).start()

    def report_if_connected(self, find_client: Callable[[], Client]) -> None:
        """Calls report if this ComfyUI has a connection. It raises nothing."""
        try:
            if connection.given():
                self._comfyui = self._comfyui or self.describe_comfyui()
                self.report(find_client())
        except Exception as e:  # The tab shows an unusable connection, and the thread must outlast it.
            log.debug("distorch: this machine was not reported to the cluster: %s", e)

    def report(self, client: Client) -> None:
        """Updates nodes if they are outdated, and reports a change. A failure costs only speed, so it is not raised."""
        with self._lock:
            if client is not self._client:
                self._client, self._reported, self.nodes, self.beside_coordinator = client, None, (), ()
                self._connected_at = self._clock()
                self._reported_gpus = ()
                self._reported_comfyui = {}
            elif self._clock() < self._due:
                return
            self._due = self._clock() + RETRY_SECONDS
            try:
                if self._update(client):
                    self._due = self._clock() + REFRESH_SECONDS
            except ClusterError as e:
                log.debug("distorch: this machine was not reported to the cluster: %s", e)

    def _update(self, client: Client) -> bool:
        """Returns whether the result is final. It is not while an absent node may be this machine's."""
        answer = client.get("/v1/nodes", TIMEOUT_SECONDS)
        listed = answer.get("nodes") or []
        absent = {node["name"] for node in answer.get("absent") or []}
        self.beside_coordinator = tuple(
            n["name"] for n in listed if n.get("coordinator_host") == socket.gethostname() and client.is_on_loopback
        )
        self.nodes = tuple(sorted(n["name"] for n in listed if n.get("devices") and self.is_local(n)))
        # A report can name only registered nodes. One without a restarting agent would let that agent pause.
        is_restarting = not listed or not absent.isdisjoint(self._reported or ())
        # The stored report of ComfyUI's previous process may name any absent node.
        is_unknown = self._reported is None and not self.nodes and bool(absent)
        if is_restarting or is_unknown and self._clock() < self._connected_at + AGENT_START_SECONDS:
            return False
        gpus = tuple(gpu for gpu in self.gpus if gpu.partition("/")[0] in self.nodes)
        if self.nodes != self._reported or gpus != self._reported_gpus:
            body = {"nodes": self.nodes, "devices": gpus} if gpus else {"nodes": self.nodes}
            client.send("PUT", "/v1/client/machine", body, TIMEOUT_SECONDS)
            self._reported = self.nodes
            self._reported_gpus = gpus
        if (comfyui := self._comfyui) != self._reported_comfyui:
            client.send("PUT", "/v1/client/machine", {"nodes": self.nodes, "comfyui": comfyui}, TIMEOUT_SECONDS)
            self._reported_comfyui = comfyui
        return True
