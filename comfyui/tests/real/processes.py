# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Processes that the tests start, and end by their own id."""

import atexit
import os
import pathlib
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator

# Outgoing connections use higher ports. The Go and JavaScript tests use the same blocks.
PORT_BLOCKS = range(11_000, 27_000, 250)


def _listen(port: int) -> socket.socket | None:
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError:
        return None


def _reserve_ports() -> Iterator[int]:
    """Yields free ports. A block is reserved by listening on its first port until the process ends."""
    for first in PORT_BLOCKS:
        if reservation := _listen(first):
            atexit.register(reservation.close)
            for port in range(first + 1, first + PORT_BLOCKS.step):
                if trial := _listen(port):
                    trial.close()
                    yield port
    raise RuntimeError(f"no port from {PORT_BLOCKS.start} to {PORT_BLOCKS.stop - 1} is free")


_ports, _ports_lock = _reserve_ports(), threading.Lock()


def free_port() -> int:
    """Returns a free loopback port that no other call or test process gets."""
    with _ports_lock:
        return next(_ports)


def cluster_environment() -> dict[str, str]:
    """Returns the environment of a test's cluster: fixed rates, and none of the user's settings."""
    return {**{k: v for k, v in os.environ.items() if not k.startswith("DISTORCH_")}, "DISTORCH_TEST_RATES": "fixed"}


def wait_for(what: str, seconds: float, condition, every: float = 0.05):
    """The first true value of condition(), which is asked until the time is over."""
    end = time.monotonic() + seconds
    while True:
        if value := condition():
            return value
        if time.monotonic() > end:
            raise TimeoutError(f"{what}: not in {seconds:g} s")
        time.sleep(every)


class Process:
    def __init__(self, name: str, command: list, log: pathlib.Path, env: dict, cwd=None):
        self.name, self.log = name, log
        with open(log, "wb") as out:
            self.popen = subprocess.Popen([str(c) for c in command], stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env, cwd=cwd)

    def alive(self) -> bool:
        return self.popen.poll() is None

    def wait_for(self, seconds: float, condition):
        """condition()'s value, or an error with the end of the log when the process ends before."""

        def ask():
            if not self.alive():
                raise RuntimeError(f"{self.name} ended with code {self.popen.returncode}:\n{self.tail()}")
            return condition()

        try:
            return wait_for(f"{self.name} to be ready", seconds, ask)
        except TimeoutError as e:
            raise TimeoutError(f"{e}\n{self.tail()}") from None

    def tail(self, lines: int = 40) -> str:
        return "\n".join(self.log.read_text(encoding="utf-8", errors="replace").splitlines()[-lines:])

    def kill(self):
        """Ends it as a power cut does."""
        self.popen.kill()
        self.popen.wait()

    def stop(self):
        if self.alive():
            self.popen.send_signal(signal.SIGTERM)
            try:
                self.popen.wait(15)
            except subprocess.TimeoutExpired:
                self.kill()
