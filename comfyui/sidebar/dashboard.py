# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Opens the dashboard for a user who has set distorch up by clicks, and so has no command line.

The pack's own token cannot read the dashboard. So `distorch open` runs as this PC's operator, serves the dashboard on
loopback, and prints one-time links that may only watch.
"""

from __future__ import annotations

import asyncio
import queue
import re
import subprocess
import threading
from typing import IO, Any

from ..cluster import connection
from ..comfy_internals.host import job_object
from ..errors import ClusterError
from ..setup import program
from ..setup.route_table import add_route

LINK = re.compile(rb"http://127\.0\.0\.1:[0-9]+/#\S+")
ERROR_PREFIX = b"distorch: "
LINK_SECONDS = 60.0
IDLE_SECONDS = 2.0  # This is the time between two checks of whether distorch has been removed from this PC.
USE_COMMAND = "This cluster was set up with commands. Run `distorch open` on the coordinator's machine."


class _Proxy:
    """A running `distorch open`. It ends when its standard input closes, and therefore with ComfyUI."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=program.make_environment(),
            creationflags=job_object.CREATION_FLAGS,
            bufsize=0,
        )
        self._answers: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._has_first_link = True  # The program prints one link without a request.
        threading.Thread(
            target=self._read, args=(self._process.stdout,), name="distorch-dashboard", daemon=True
        ).start()
        threading.Thread(target=self._end_after_removal, name="distorch-dashboard-watch", daemon=True).start()

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def create_link(self) -> str:
        """Returns a new link. It raises ClusterError or OSError."""
        if not self._has_first_link and self._process.stdin is not None:
            self._process.stdin.write(b"\n")
        self._has_first_link = False
        try:
            answer = self._answers.get(timeout=LINK_SECONDS)
        except queue.Empty:
            raise ClusterError(f"distorch did not answer within {LINK_SECONDS:g} s") from None
        if not LINK.fullmatch(answer):
            raise ClusterError(program.redact(answer.removeprefix(ERROR_PREFIX)) or "distorch has ended")
        return answer.decode()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()

    def _read(self, output: IO[bytes]) -> None:
        with output:
            for line in map(bytes.strip, output):
                if LINK.fullmatch(line) or line.startswith(ERROR_PREFIX):
                    self._answers.put(line)
        self._answers.put(b"")

    def _end_after_removal(self) -> None:
        while connection.is_managed():
            try:
                self._process.wait(IDLE_SECONDS)
            except subprocess.TimeoutExpired:
                continue
            break
        self.close()


class Dashboard:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._proxy: _Proxy | None = None

    def create_link(self) -> str:
        """Returns a link that works once, in a browser on this PC. It raises ClusterError with a whole sentence."""
        if not connection.is_managed():
            raise ClusterError(USE_COMMAND)
        with self._lock:
            try:
                if self._proxy is None or not self._proxy.is_running:
                    self._proxy = _Proxy(_build_command())
                return self._proxy.create_link()
            except (ClusterError, OSError, program.SetupError) as error:
                if self._proxy is not None:
                    self._proxy.close()
                cause = str(error).removesuffix(".")
                raise ClusterError(f"The dashboard cannot be opened: {cause}. Try again in a minute.") from None


def _build_command() -> list[str]:
    host, port = connection.find().addresses[0]
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return [program.install_copy(), "open", "--pipe", "--scopes", "watch", "--coordinator", address]


def serve(server: Any) -> None:
    from aiohttp import web

    dashboard = Dashboard()

    async def create_link(_: Any) -> web.Response:
        try:
            link = await asyncio.to_thread(dashboard.create_link)
        except ClusterError as error:
            return web.Response(status=409, text=str(error))
        return web.json_response({"link": link}, headers={"Cache-Control": "no-store"})

    add_route(server, "POST /distorch/dashboard", create_link)
