# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Clusters that announce themselves on the local network.

One question of multicast DNS (RFC 6762), which needs neither a library nor a service
of the system. Anyone on the network can answer:
what is found is an offer, and the connection line's certificate decides.
"""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import sys
import time
from dataclasses import dataclass

GROUP = ("224.0.0.251", 5353)
KIND = "_distorch._tcp.local"
SECONDS = 1.0  # for answers; a responder may take its time
A, PTR, TXT, AAAA, SRV = 1, 12, 16, 28, 33


@dataclass(frozen=True)
class Found:
    """A coordinator that answered."""

    cluster: str
    machine: str  # its name
    address: tuple[str, int]


def search(seconds: float = SECONDS, ports: tuple[int, ...] = (0, GROUP[1])) -> list[Found]:
    """The clusters that answer on any network of this machine.

    To an ordinary port (0) they answer directly, which a firewall may hold back; to
    their own one they answer everybody, if a program here may listen there.
    """
    with contextlib.ExitStack() as opened:
        asking = [s for s in (_ask(port, opened) for port in ports) if s]
        found, until = {}, time.monotonic() + seconds
        while asking and (left := until - time.monotonic()) > 0:
            for s in select.select(asking, [], [], left)[0]:
                try:
                    packet = s.recv(9000)
                except OSError:  # Windows reports here that a question reached nobody
                    continue
                for f in read(packet):
                    found[f.cluster, f.address] = f
    return sorted(found.values(), key=lambda f: (f.machine, f.address))


def _ask(port: int, opened: contextlib.ExitStack) -> socket.socket | None:
    """Sends the question into every network; the socket for answers, if one took it."""
    labels = b"".join(bytes([len(w)]) + w.encode() for w in KIND.split("."))
    question = struct.pack("!6H", 0, 0, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, PTR, 1)
    s = opened.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    group = socket.inet_aton(GROUP[0])
    try:
        if port:  # shared with the system's own service
            s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if hasattr(socket, "SO_REUSEPORT") and sys.platform != "linux":
                s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        s.bind(("", port))
    except OSError:
        return None
    sent = False
    for index, _ in socket.if_nameindex():
        windows = sys.platform == "win32"
        which = struct.pack("!I", index) if windows else struct.pack("@4s4si", b"", b"", index)
        member = group + which if windows else struct.pack("@4s4si", group, b"", index)
        try:
            if port:
                s.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
            s.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, which)
            s.sendto(question, GROUP)
            sent = True
        except OSError:  # no multicast there
            continue
    return s if sent else None


def read(packet: bytes) -> list[Found]:
    """What an answer says; nothing of one that cannot be read."""
    try:
        records = _records(packet)
    except (IndexError, ValueError, struct.error):
        return []
    out = []
    for name, kind, at, _ in records:
        if kind != SRV or not name.endswith("." + KIND):
            continue
        port, target = struct.unpack_from("!H", packet, at + 4)[0], _name(packet, at + 6)[0]
        text = next((_text(packet[a : a + n]) for o, k, a, n in records if (o, k) == (name, TXT)), {})
        where = [packet[a : a + n] for o, k, a, n in records if o == target and k in (A, AAAA) and n in (4, 16)]
        if text.get("cluster") and where and port:
            host = socket.inet_ntop(socket.AF_INET if len(where[0]) == 4 else socket.AF_INET6, where[0])
            out.append(Found(text["cluster"], text.get("host") or host, (host, port)))
    return out


def _records(packet: bytes) -> list[tuple[str, int, int, int]]:
    """Name, type, place and length of every record behind the questions."""
    _, flags, questions, *counts = struct.unpack_from("!6H", packet)
    if not flags & 0x8000:
        return []
    at, out = 12, []
    for _ in range(questions):
        at = _name(packet, at)[1] + 4
    for _ in range(sum(counts)):
        name, at = _name(packet, at)
        kind, _, _, size = struct.unpack_from("!HHIH", packet, at)
        at += 10
        if at + size > len(packet):
            raise ValueError("cut short")
        if kind == SRV:
            _name(packet, at + 6)
        out.append((name, kind, at, size))
        at += size
    return out


def _name(packet: bytes, at: int) -> tuple[str, int]:
    """The name at a place, in small letters, and the place behind it."""
    words, end = [], None
    while size := packet[at]:
        if size >= 0xC0:
            end = end or at + 2
            to = (size & 0x3F) << 8 | packet[at + 1]
            if to >= at:
                raise ValueError("a name that points forwards")
            at = to
            continue
        words.append(packet[at + 1 : at + 1 + size].decode("utf-8", "replace").lower())
        at += 1 + size
        if len(words) > 127:
            raise ValueError("a name without an end")
    return ".".join(words), end or at + 1


def _text(data: bytes) -> dict[str, str]:
    """The pairs of a TXT record; of another's, only what can be shown is kept."""
    out, at = {}, 0
    while at < len(data):
        key, _, value = data[at + 1 : at + 1 + data[at]].decode("utf-8", "replace").partition("=")
        out.setdefault(key.lower(), "".join(c for c in value if c.isprintable()))
        at += 1 + data[at]
    return out
