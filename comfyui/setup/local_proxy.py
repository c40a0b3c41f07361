# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Detects a proxy on this PC that adds no header, by the program at the other end of a loopback connection.

A browser accepts no connections from the network, and does not run under a service's account.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import pathlib
import weakref
from typing import Any

import psutil

LINUX_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")
LINUX_ESTABLISHED = "01"
FIRST_PERSONAL_UID = 1000
FIRST_DYNAMIC_UID = 61184  # The accounts of systemd's DynamicUser begin here, and end with nobody.
LAST_DYNAMIC_UID = 65535


class Detector:
    """Remembers the connections that have passed, because the tab polls and a search reads all sockets of the PC."""

    def __init__(self) -> None:
        self._direct: weakref.WeakSet[Any] = weakref.WeakSet()

    async def is_proxied(self, transport: Any) -> bool:
        """transport is that of a request from loopback. It is None after a close, which hides the program."""
        if transport is None:
            return True
        if transport in self._direct:
            return False
        peer = transport.get_extra_info("peername")
        own = transport.get_extra_info("sockname")
        if not (peer and own) or await asyncio.to_thread(is_proxy, peer[1], own[1]):
            return True
        self._direct.add(transport)
        return False


def is_proxy(peer_port: int, own_port: int) -> bool:
    """Returns whether a proxy has opened a loopback connection, or False if the system does not list its sockets."""
    try:
        sockets = [entry for entry in psutil.net_connections("tcp") if entry.laddr]
    except (OSError, psutil.Error):  # macOS lists them only for root.
        return False
    if not any(entry.laddr[1] == own_port for entry in sockets):
        return False
    established = (entry for entry in sockets if entry.status == "ESTABLISHED" and is_loopback(entry.laddr[0]))
    peers = [entry for entry in established if (entry.laddr[1], entry.raddr[1]) == (peer_port, own_port)]
    if not peers:  # A visitor could otherwise hide the proxy by closing the connection early.
        return True
    servers = {entry.pid for entry in sockets if entry.status == "LISTEN" and not is_loopback(entry.laddr[0])}
    return any(_list_program(peer.pid) & servers if peer.pid else _is_service(peer_port, own_port) for peer in peers)


def is_loopback(text: str) -> bool:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _list_program(pid: int) -> set[int]:
    """Returns a process, and its parent if that is the same program. A proxy may fork for each connection."""
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        if (parent := process.parent()) and parent.name() == process.name():
            return {pid, parent.pid}
    return {pid}


def _is_service(peer_port: int, own_port: int) -> bool:
    """Returns whether a socket belongs to another account that is not a person's. Linux hides such a process."""
    wanted = (f"{peer_port:04X}", f"{own_port:04X}", LINUX_ESTABLISHED)
    for table in LINUX_TABLES:
        with contextlib.suppress(OSError):
            for row in pathlib.Path(table).read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, status, _, _, _, account, *_ = row.split()
                if (local[-4:], remote[-4:], status) == wanted:
                    uid = int(account)
                    is_system = uid < FIRST_PERSONAL_UID or FIRST_DYNAMIC_UID <= uid <= LAST_DYNAMIC_UID
                    return is_system and uid != psutil.Process().uids().real
    return False
