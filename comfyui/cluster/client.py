# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""HTTPS to a coordinator, on the standard library alone.

Connections are kept open between calls. Every call may be repeated, since reads,
writes of named things and forwards are the same when they come twice: a
coordinator that is away for a moment, or another one of the connection line,
costs time and nothing else.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import http.client
import io
import json
import random
import socket
import ssl
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from . import discovery
from .endpoint import faults
from .connection import MANAGED_SOURCE, Connection
from ..errors import NEW_LINE, SEE_TAB, Cancelled, ClusterError, OtherVersion, Unreachable
from ..comfy_internals.host import terminal_advice

SERVER_NAME = "coordinator.distorch"
CONNECT_SECONDS = 5.0
PATIENCE_SECONDS = 20.0  # of what a sampling needs, for a coordinator that starts again
FROZEN_SECONDS = 5.0  # in which a coordinator answers something, or another one is asked
AGAIN_SECONDS = 0.5  # between attempts on a cluster that does not answer
ANSWER_LIMIT = 1 << 31  # bytes
STREAM_LIMIT = 1 << 36  # bytes of an answer that goes directly into tensors
READ_BYTES = 1 << 26  # of one read: some versions of the ssl module refuse buffers of 2 GiB
LOOK_SECONDS = 10.0  # between searches of the local network for a cluster whose addresses do not answer
ADDRESS_LIMIT = 16  # of one cluster's coordinators
FOUND_LIMIT = 3  # unverified addresses from the local network
# The coordinator must have at least this protocol number. A test ties it to Go's protocol.Version. The release number
# cannot decide, because all builds of one release print the same one.
MIN_NODE_PROTOCOL = 5
LOOPBACK = "127.0.0.1"
IDLE_LIMIT = 16  # connections kept open
BLOB_SECONDS, SLOWEST_LINK = 60.0, 250e3  # the longest that a blob may take: seconds and bytes, bytes a second
CLOSED = (http.client.RemoteDisconnected, ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)


class Call:
    """One request that another thread may give up."""

    def __init__(self):
        self.cancelled = threading.Event()
        self._connection = None

    def cancel(self):
        """Ends the request's wait by closing its connection, which also cancels it at the coordinator."""
        self.cancelled.set()
        hang_up(self._connection)

    def check(self):
        if self.cancelled.is_set():
            raise Cancelled("cancelled", "canceled")


def hang_up(connection):
    """Ends what another thread waits for."""
    sock = getattr(connection, "sock", None)
    if sock is not None:
        try:
            socket.socket.shutdown(sock, socket.SHUT_RDWR)  # not SSLSocket's, which unwraps under the reader
        except OSError:
            pass


# Sent bytes may have no answer for 15 s: the system's option and its value, which Python has no name for everywhere.
LOST_AFTER = {"linux": (18, 15000), "win32": (5, 15), "darwin": (0x80, 15)}


def keep_alive(sock):
    """A coordinator whose machine is gone says nothing: the system asks it whether it is there,
    and gives up what it does not take.
    """
    if sys.platform in LOST_AFTER:
        with contextlib.suppress(OSError):  # not every system has these options
            sock.setsockopt(socket.IPPROTO_TCP, *LOST_AFTER[sys.platform])
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))  # the latter on macOS
    for option, value in ((idle, 5), (getattr(socket, "TCP_KEEPINTVL", None), 1), (getattr(socket, "TCP_KEEPCNT", None), 3)):
        if option is not None:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, option, value)


class _Connection(http.client.HTTPConnection):
    def __init__(self, address, context):
        super().__init__(*address)
        self._context = context

    def connect(self):
        sock = socket.create_connection((self.host, self.port), CONNECT_SECONDS)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(sock)
            self.sock = self._context.wrap_socket(sock, server_hostname=SERVER_NAME)
        except BaseException:
            sock.close()
            raise


class _UpgradeResponse(http.client.HTTPResponse):
    """It reads its header without a buffer, which would swallow the first bytes of the new protocol."""

    def begin(self):
        self.fp = self.fp.detach()
        super().begin()
        self.fp = io.BufferedReader(self.fp)


def elsewhere(addresses) -> bool:
    """Whether a cluster is on another machine: one on this machine has not moved."""
    return any(host != "localhost" and not host.startswith("127.") and host != "::1" for host, _ in addresses)


def of_cluster(ca: str, cluster: str) -> bool:
    """Whether a CA is that of a cluster, whose id is a part of its name."""
    return f"distorch CA {cluster}".encode() in ssl.PEM_cert_to_DER_cert(ca.strip())


class Client:
    """Calls to the coordinators of one connection line."""

    def __init__(self, connection: Connection):
        self.connection = connection
        self.threads = ThreadPoolExecutor(16, "distorch")
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.minimum_version = ssl.TLSVersion.TLSv1_2
        self._context.set_alpn_protocols(["http/1.1"])
        try:
            self._context.load_verify_locations(cadata=connection.ca)
        except (ssl.SSLError, ValueError):
            raise ClusterError(
                f"the connection line in {connection.source} has no usable certificate; {NEW_LINE}", "bad_connection"
            ) from None
        self._lock = threading.Lock()
        self._idle: list[tuple[int, _Connection]] = []
        self._closed = False
        self._sending: dict[str, threading.Lock] = {}
        # A coordinator on this PC answers on loopback without a network. Its certificate is checked there too.
        guessed = dict.fromkeys((LOOPBACK, port) for host, port in connection.addresses if elsewhere([(host, port)]))
        self._addresses = list(dict.fromkeys([*guessed, *connection.addresses]))  # and those found since
        self._unverified = set(guessed) - set(connection.addresses)  # guessed or found, and never answered
        self._accepted = set()  # addresses whose coordinator is recent enough
        self._looked = float("-inf")
        self._first = 0  # index of the address that answered last
        self._blobs: set[str] = set()  # digests that the coordinator has
        self.uploading = threading.Lock()  # held during an upload of weights

    @property
    def name(self) -> str:
        host, port = self._addresses[self._first]
        return f"{host}:{port}"

    @property
    def is_on_loopback(self) -> bool:
        """Whether the last answer came over loopback. That may also be the end of a tunnel."""
        return not elsewhere([self._addresses[self._first]])

    def get(self, path: str, timeout: float = 30, patience: float = 0, call: Call | None = None):
        return _object(self.call("GET", path, timeout=timeout, patience=patience, call=call))

    def send(self, method: str, path: str, value, timeout: float = 30, call: Call | None = None, patience: float = 0):
        body = json.dumps(value).encode()
        return _object(self.call(method, path, body, {"Content-Type": "application/json"}, timeout, patience, call))

    def upgrade(self, path: str, protocol: str, timeout: float) -> ssl.SSLSocket:
        """Returns the socket of a request that has switched to a protocol. The caller must close it."""
        answer = self.call("GET", path, headers={"Connection": "Upgrade", "Upgrade": protocol}, timeout=timeout)
        if not isinstance(answer, ssl.SSLSocket):
            raise ClusterError(f"the cluster has not switched to {protocol}; connect to it without a proxy", "internal")
        return answer

    def call(
        self, method, path, body=b"", headers=None, timeout: float = 30, patience: float = 0, call: Call | None = None, read=None
    ):
        """The body of the answer. A cluster that cannot be reached, or is being stopped, is
        tried again for patience seconds; timeout is the longest silence of one that can.

        With read, the body of a successful answer is streamed, and the result is that of
        read(fill, length), as in wire.read. A body that is cut off is read again from its start.

        The request's body is bytes, or a function that returns its chunks. headers must then have Content-Length.
        """
        call = call or Call()
        lost = None  # since when nobody answers: what was under way before may have taken long
        has_found = False  # false answers to a search may extend the call only once
        while True:
            failures = []
            addresses, first = list(self._addresses), self._first
            for i in range(len(addresses)):
                call.check()
                at = (first + i) % len(addresses)
                try:
                    refusal = self._check_version(at, timeout, call)
                    status, answer = refusal or self._once(at, method, path, body, headers, timeout, call, read)
                except OtherVersion as e:
                    lost = lost or time.monotonic()
                    failures.append((addresses[at], e.with_traceback(None)))
                    continue
                except (OSError, http.client.HTTPException) as e:
                    call.check()
                    lost = lost or time.monotonic()
                    if addresses[at] not in self._unverified:  # another cluster there is not the user's problem
                        failures.append((addresses[at], e))
                    continue
                self._first = at
                self._unverified.discard(addresses[at])
                if status < 400:
                    return answer
                error = _error(status, answer, self.connection.source)
                lost = lost or time.monotonic()
                if error.code != "unavailable" or faults.is_final(error) or time.monotonic() - lost >= patience:
                    try:
                        raise error
                    finally:
                        del error  # a cycle with its traceback would keep the callers' variables alive, such as a MODEL
                failures.append((addresses[at], error))
            if outdated := [str(e) for _, e in failures if isinstance(e, OtherVersion)]:
                if len(self._addresses) > len(addresses):  # it has named another coordinator, which may be upgraded
                    continue
                if not any(address in self._accepted for address, _ in failures):  # no recent one is known to wait for
                    raise OtherVersion(outdated[0], "other_version")
            if (not has_found or time.monotonic() - lost < patience) and self._moved():
                has_found = True
                continue
            if time.monotonic() - lost >= patience:
                raise _unreachable(failures, self.connection.source)
            if call.cancelled.wait(AGAIN_SECONDS):
                call.check()

    def _check_version(self, at, timeout, call):
        """Raises OtherVersion for an outdated coordinator, before it gets any other request. A recent one is asked once.

        Returns the status and the body if the coordinator refuses the question, and otherwise None.
        """
        address = self._addresses[at]
        if address in self._accepted:
            return None
        status, answer = self._once(at, "GET", "/v1", b"", None, timeout, call)
        if status >= 400:
            return status, answer
        about = _object(answer)
        if about.get("node_protocol", 1) < MIN_NODE_PROTOCOL:
            raise OtherVersion(
                f"the coordinator at {address[0]}:{address[1]} has distorch {about.get('version')}, which is too old "
                "for this node pack; update distorch on every PC",
                "other_version",
            )
        self._accepted.add(address)
        return None

    def _once(self, at, method, path, body, headers, timeout, call, read=None):
        conn, reused = self._take(at)
        call._connection = conn
        ended, frozen = threading.Event(), threading.Event()
        if timeout > 6 * FROZEN_SECONDS and len(self._addresses) > 1:
            threading.Thread(target=self._watch, args=(at, conn, ended, frozen), name="distorch-watch", daemon=True).start()
        try:
            try:
                found = self._exchange(conn, method, path, body, headers, timeout, read)
            except CLOSED:
                if not reused or call.cancelled.is_set() or frozen.is_set():
                    raise
                found = self._exchange(conn, method, path, body, headers, timeout, read)  # closed while it was idle
        finally:
            ended.set()
            call._connection = None
        self._keep(at, conn)
        return found

    def _watch(self, at, conn, ended, frozen):
        """Gives a long request up when its coordinator answers nothing else either, twice: its
        machine takes what is sent, and the process stands still.
        """
        silent = 0
        while not ended.wait(0 if silent else FROZEN_SECONDS):
            other = _Connection(self._addresses[at], self._context)
            try:
                self._exchange(other, "GET", "/v1", b"", None, FROZEN_SECONDS)
                silent = 0
            except (OSError, http.client.HTTPException):
                silent += 1
            other.close()
            if silent == 2:
                frozen.set()
                hang_up(conn)
                return

    def _take(self, at) -> tuple[_Connection, bool]:
        """A connection to an address, and whether it was used before."""
        with self._lock:
            for i in reversed(range(len(self._idle))):
                if self._idle[i][0] == at:
                    return self._idle.pop(i)[1], True
        return _Connection(self._addresses[at], self._context), False

    def _moved(self) -> bool:
        """Whether the local network has the cluster at an address that was not known. Its
        certificate is checked there as everywhere, so a wrong answer costs an attempt.
        """
        with self._lock:
            if time.monotonic() - self._looked < LOOK_SECONDS or not elsewhere(self.connection.addresses):
                return False
            self._looked = time.monotonic()
        found = [f.address for f in discovery.search() if of_cluster(self.connection.ca, f.cluster)]
        with self._lock:
            new = [a for a in found if a not in self._addresses]
            new = random.sample(new, min(len(new), FOUND_LIMIT))
            # Earlier answers that failed are overwritten, so that false ones cannot accumulate.
            slots = [i for i, a in enumerate(self._addresses) if a in self._unverified and a[0] != LOOPBACK]
            for address in new:
                if slots:
                    at = slots.pop()
                    self._unverified.discard(self._addresses[at])
                    self._addresses[at] = address
                else:
                    self._addresses.append(address)
                self._unverified.add(address)
        return bool(new)

    def _learn(self, told: str):
        """Coordinators that a line from before they joined does not have."""
        new = []
        for word in told.split(",")[:ADDRESS_LIMIT]:
            host, _, port = word.strip().rpartition(":")
            if host and port.isdecimal():
                new.append((host.strip("[]"), int(port)))
        with self._lock:
            self._addresses += [a for a in new if a not in self._addresses][: max(0, ADDRESS_LIMIT - len(self._addresses))]

    def _keep(self, at, conn):
        with self._lock:
            if conn.sock is not None and not self._closed and len(self._idle) < IDLE_LIMIT:
                self._idle.append((at, conn))
                return
        conn.close()

    def _exchange(self, conn, method, path, body, headers, timeout, read=None):
        try:
            if conn.sock is None:
                conn.connect()
            conn.sock.settimeout(timeout)
            headers = {"Authorization": "Bearer " + self.connection.token, **(headers or {})}
            conn.request(method, path, body=body() if callable(body) else body or None, headers=headers)
            conn.response_class = _UpgradeResponse if "Upgrade" in headers else http.client.HTTPResponse
            answer = conn.getresponse()
            self._learn(answer.getheader("Distorch-Coordinators") or "")
            if answer.status == http.HTTPStatus.SWITCHING_PROTOCOLS and "Upgrade" in headers:
                sock = conn.sock
                conn.sock = None  # so that closing the connection leaves the socket open
                return answer.status, sock
            if read is not None and answer.status < 400:
                return answer.status, _stream(answer, read)
            return answer.status, _read(answer, method)
        except BaseException as e:
            traceback.clear_frames(e.__traceback__)  # the error would keep a partial body in memory during the retry
            conn.close()
            raise

    def close(self):
        """Closes what is idle; calls that run close their connections as they end."""
        self.threads.shutdown(wait=False)
        with self._lock:
            self._closed, idle, self._idle = True, self._idle, []
        for _, conn in idle:
            conn.close()

    def has_blob(self, digest: str) -> bool:
        """Returns whether the coordinator had a blob or a file of weights when it was last asked."""
        return digest in self._blobs

    def remember_blobs(self, digests):
        self._blobs.update(digests)

    def forget_blobs(self, digests):
        self._blobs.difference_update(digests)

    def blob(self, digest: str, make, call: Call | None = None):
        """Has the coordinator keep the bytes that make() gives, unless it does. Forwards
        that need the same one wait for the first to send it.
        """
        if digest in self._blobs:
            return
        with self._lock:
            sending = self._sending.setdefault(digest, threading.Lock())
        with sending:
            if digest not in self._blobs:
                self._send_blob(digest, make, call)
                self._blobs.add(digest)
        with self._lock:
            self._sending.pop(digest, None)

    def probe_blob(self, digest: str, call: Call | None) -> bool:
        """Asks the coordinator whether it has a blob."""
        try:
            self.call("HEAD", f"/v1/blobs/{digest}", patience=PATIENCE_SECONDS, call=call)
        except ClusterError as e:
            if e.code != "not_found":
                raise
            return False
        return True

    def _send_blob(self, digest, make, call):
        if self.probe_blob(digest, call):
            return
        body = make()
        timeout = BLOB_SECONDS + len(body) / SLOWEST_LINK
        headers = {"Content-Type": "application/octet-stream"}
        self.call("PUT", f"/v1/blobs/{digest}", body, headers, timeout, PATIENCE_SECONDS, call)


def digest(body) -> str:
    return hashlib.sha256(body).hexdigest()


def _read(answer, method) -> bytearray:
    if method == "HEAD":
        answer.read()
        return bytearray()
    if answer.length is None:
        body = answer.read(ANSWER_LIMIT + 1)
        if len(body) > ANSWER_LIMIT:
            raise ClusterError(f"the cluster's answer has more than {ANSWER_LIMIT} bytes", "internal")
        return bytearray(body)
    if answer.length > ANSWER_LIMIT:
        raise ClusterError(f"the cluster's answer has {answer.length} bytes, more than {ANSWER_LIMIT}", "internal")
    body = bytearray(answer.length)
    _fill(answer, memoryview(body))
    return body


def _stream(answer, read):
    if answer.length is None:  # a proxy has removed Content-Length
        body = _read(answer, "GET")
        return read(io.BytesIO(body).readinto, len(body))
    if answer.length > STREAM_LIMIT:
        raise ClusterError(f"the cluster's answer has {answer.length} bytes, more than {STREAM_LIMIT}", "internal")
    return read(functools.partial(_fill, answer), answer.length)


def _fill(answer, view: memoryview):
    """Fills view with the next bytes of an answer's body, or raises IncompleteRead."""
    at = 0
    while at < len(view):
        n = answer.readinto(view[at : at + READ_BYTES])
        if n <= 0:
            raise http.client.IncompleteRead(b"", len(view) - at)
        at += n


def _object(body):
    try:
        return json.loads(bytes(body)) if body else {}
    except ValueError:
        raise ClusterError(
            f"the cluster's answer is not JSON: {bytes(body[:80])!r}; check that no other program uses the port in the connection line",
            "internal",
        ) from None


STATUS_CODES = {
    400: "bad_request",
    401: "unauthenticated",
    403: "forbidden",
    404: "not_found",
    408: "timeout",
    409: "conflict",
    413: "too_large",
    429: "busy",
    499: "canceled",
    503: "unavailable",
    504: "deadline",
}


def _error(status: int, body, source: str) -> ClusterError:
    code, message, details = STATUS_CODES.get(status, "internal"), "", {}
    try:
        e = json.loads(bytes(body))["error"]
        code, message, details = str(e.get("code") or code), str(e.get("message") or ""), e.get("details") or {}
    except (ValueError, KeyError, TypeError, AttributeError):
        pass
    if not message and code == "unauthenticated":  # an answer to HEAD has no words
        message = f"its token is unknown, revoked or expired; {NEW_LINE}"
    if not message:
        message = f"the cluster answered with status {status} and no explanation; see the coordinator's log"
    if code == "unauthenticated" and source == MANAGED_SOURCE:
        message = "distorch on this PC no longer accepts ComfyUI's token; restart ComfyUI"
    elif code == "unauthenticated":
        message = f"the cluster does not accept the connection line in {source}: {message}"
    if source == MANAGED_SOURCE:
        message = terminal_advice.remove_commands(message, fallback=message)
    return ClusterError(message, code, details if isinstance(details, dict) else {})


def _unreachable(failures, source: str) -> ClusterError:
    for _, e in failures:
        if isinstance(e, ClusterError) and "fault" in e.details:  # one address has answered with the true cause
            return ClusterError(str(e), e.code, e.details)
    if source == MANAGED_SOURCE:
        return Unreachable(f"distorch on this PC is starting or has stopped; {SEE_TAB}", "unavailable")
    for _, e in failures:
        if isinstance(e, ssl.SSLCertVerificationError):
            return Unreachable(
                f"the server at the address in {source} is not the cluster that issued this connection line ({e.verify_message}); {NEW_LINE}",
                "unavailable",
            )
    said = "; ".join(f"{host}:{port}: {_why(e)}" for (host, port), e in failures)
    return Unreachable(
        f"the cluster of {source} does not answer ({said}); check that its coordinator is running, with `distorch doctor` on that machine",
        "unavailable",
    )


def _why(e: Exception) -> str:
    if isinstance(e, TimeoutError):
        return "timed out"
    if isinstance(e, ConnectionRefusedError):
        return "connection refused"
    if isinstance(e, http.client.IncompleteRead):
        return "the response was cut off"
    if getattr(e, "reason", "") == "WRONG_VERSION_NUMBER":
        return "another program, which does not use TLS, listens on this port"
    return getattr(e, "strerror", None) or str(e) or type(e).__name__
