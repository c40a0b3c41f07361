# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The calls for a job on another PC: the stream to a guest, and the supply of model files.

docs/reference/endpoint.md describes the frames and the error codes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import os
import selectors
import socket
import ssl
import threading
import urllib.parse
from collections.abc import Callable, Sequence
from typing import IO, Any

from ...errors import ClusterError
from ..client import Client

PROTOCOL = "distorch-child/1"
OPEN_SECONDS = 60.0  # The coordinator may first wait for an idle model to leave the GPU.
PROVIDE_SECONDS = 10.0
MAX_FILES = 32  # of one request, which is the coordinator's limit
CHUNK_BYTES = 1 << 20  # of one call of the ssl module, which refuses very large buffers in some versions
RECHECK_SECONDS = 1.0  # A socket can become usable without an event, when the other thread has read a TLS record.
# Neither needs a descriptor of its own, and poll has no limit on the socket's number.
Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


class Stream:
    """A connection to a guest. One thread may use reader while another uses writer.

    reader ends when the stream does. writer then raises OSError. Closing either of them leaves the stream open.
    """

    def __init__(self, sock: ssl.SSLSocket) -> None:
        sock.setblocking(False)
        self._socket = sock
        self._lock = threading.Lock()  # OpenSSL allows one call at a time. No thread waits for the network with it.
        self._is_closed = False
        self.reader: IO[bytes] = io.BufferedReader(_Reader(self._receive))
        self.writer: IO[bytes] = _Writer(self._send)  # type: ignore[assignment]

    def close(self) -> None:
        """Ends the stream and its child. Any thread may call it, and it unblocks reader and writer."""
        with self._lock:
            self._is_closed = True
            with contextlib.suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
            self._socket.close()

    def _receive(self, buffer: memoryview) -> int:
        try:
            return self._retry(lambda: self._socket.recv_into(buffer[:CHUNK_BYTES]))
        except OSError:  # A broken connection ends the stream as a closed one does.
            return 0

    def _send(self, data: memoryview) -> None:
        sent = 0
        while sent < len(data):
            chunk = data[sent : sent + CHUNK_BYTES]
            sent += self._retry(lambda chunk=chunk: self._socket.send(chunk))  # type: ignore[misc]

    def _retry(self, operation: Callable[[], int]) -> int:
        """Repeats an operation on the socket until it need not wait."""
        while True:
            with self._lock:
                if self._is_closed:
                    raise BrokenPipeError("the stream to the guest is closed")
                try:
                    return operation()
                except ssl.SSLWantReadError:
                    event = selectors.EVENT_READ
                except ssl.SSLWantWriteError:
                    event = selectors.EVENT_WRITE
                descriptor = self._socket.fileno()
            with Selector() as selector, contextlib.suppress(OSError):  # close may have invalidated the descriptor
                selector.register(descriptor, event)
                selector.select(RECHECK_SECONDS)


class _Reader(io.RawIOBase):
    def __init__(self, receive: Callable[[memoryview], int]) -> None:
        self._receive = receive

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._receive(memoryview(buffer).cast("B"))


class _Writer(io.RawIOBase):
    """It has no buffer, and each write sends all its bytes."""

    def __init__(self, send: Callable[[memoryview], None]) -> None:
        self._send = send

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        view = memoryview(data).cast("B")
        self._send(view)
        return len(view)


def open_stream(client: Client, node: str, device: str) -> Stream:
    """Starts a guest on a node's device, such as cuda:0. It raises ClusterError."""
    route = f"{_build_route(node, 'child')}?device={urllib.parse.quote(device, safe='')}"
    return Stream(client.upgrade(route, PROTOCOL, OPEN_SECONDS))


@dataclasses.dataclass(frozen=True)
class Provision:
    digests: dict[str, str]  # by path. A file is missing until it is hashed.
    is_ready: bool  # The node has all the files, and digests is complete.


def provide_files(client: Client, node: str, paths: Sequence[str]) -> Provision:
    """Has this PC's model files hashed, and copied to a node that lacks them. Repeat it until the result is ready.

    paths are absolute. For a file that cannot be supplied, it raises ClusterError with the code file_unavailable.
    """
    unique = list(dict.fromkeys(paths))
    digests: dict[str, str] = {}
    is_ready = True
    for start in range(0, len(unique), MAX_FILES):
        versions = {path: _read_version(path) for path in unique[start : start + MAX_FILES]}
        files = [{"path": path, "real_path": os.path.realpath(path)} for path in versions]
        answer = client.send("POST", _build_route(node, "files"), {"files": files}, PROVIDE_SECONDS)
        is_ready = is_ready and answer["ready"]
        for (path, version), hashed in zip(versions.items(), answer["files"]):
            if not hashed.get("digest") or _read_version(path) != version:
                continue
            if (hashed.get("bytes", 0), hashed.get("modified_ns", 0)) != version:
                problem = "this PC's agent sees another file at that path; give both the same model folders"
                raise _refuse_file(path, "differs", problem)
            digests[path] = hashed["digest"]
    return Provision(digests, is_ready and len(digests) == len(unique))


def list_offered_files(client: Client, node: str, names: Sequence[str] = ()) -> list[dict[str, str]]:
    """Returns the folder and the name of each file in a node's model folders. It raises ClusterError.

    With names, it returns only those files, each also with its id.
    """
    answer = client.send("POST", _build_route(node, "offered-files"), {"names": list(names)}, PROVIDE_SECONDS)
    return list(answer["files"])


def _read_version(path: str) -> tuple[int, int]:
    """Returns a file's size in bytes, and its modification time in nanoseconds."""
    try:
        status = os.stat(path)
    except OSError as e:
        raise _refuse_file(path, "unreadable", f"{e.strerror}; put the file back") from None
    return status.st_size, status.st_mtime_ns


def _refuse_file(path: str, reason: str, problem: str) -> ClusterError:
    return ClusterError(f"cannot supply {path}: {problem}", "file_unavailable", {"path": path, "reason": reason})


def _build_route(node: str, subject: str) -> str:
    return f"/v1/nodes/{urllib.parse.quote(node, safe='')}/{subject}"
