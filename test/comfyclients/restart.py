# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

"""websocket-client waits for a prompt while restart.go kills the coordinator. comfy-cli then runs a prompt."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
import uuid
from typing import Any

import websocket

URL = sys.argv[1]
CLIENT = str(uuid.uuid4())


def call(path: str, body: Any = None) -> Any:
    with urllib.request.urlopen(URL + path, None if body is None else json.dumps(body).encode(), 20) as answer:
        return json.loads(answer.read() or "null")


def build_graph() -> dict[str, Any]:
    size = {"width": 16, "height": 8, "batch_size": 1}
    return {
        "1": {"class_type": "EmptyImage", "inputs": {**size, "color": random.randrange(1 << 24)}},
        "9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "distorch-test/client"}},
    }


def connect() -> Any:
    """Returns a socket as soon as the coordinator accepts one."""
    while True:
        with contextlib.suppress(OSError, websocket.WebSocketException):
            return websocket.create_connection(f"{URL.replace('http', 'ws', 1)}/ws?clientId={CLIENT}")
        time.sleep(0.1)


def check_socket() -> None:
    socket, kinds, reconnects = connect(), [], 0
    call("/settings", {"pypi": True})  # restart.go now submits the batch
    while not call("/history?max_items=1"):  # until the batch runs
        time.sleep(0.1)
    prompt = call("/prompt", {"prompt": build_graph(), "client_id": CLIENT})["prompt_id"]
    while True:
        try:
            frame = json.loads(socket.recv())
        except (OSError, websocket.WebSocketException):
            socket, reconnects = connect(), reconnects + 1
            continue
        if frame["data"].get("prompt_id") == prompt:
            kinds.append(frame["type"])
            if frame["type"] == "executing" and frame["data"]["node"] is None:
                break
    assert reconnects > 0 and kinds.count("executed") == kinds.count("execution_success") == 1, (reconnects, kinds)


def check_cli() -> None:
    with tempfile.TemporaryDirectory() as home:
        workflow, server = pathlib.Path(home, "workflow.json"), urllib.parse.urlsplit(URL)
        workflow.write_text(json.dumps(build_graph()), encoding="utf-8")
        command = [sys.executable, "-m", "comfy_cli", "--skip-prompt", "run", "--wait", "--workflow", str(workflow)]
        command += ["--host", str(server.hostname), "--port", str(server.port)]
        out = subprocess.check_output(command, env={**os.environ, "HOME": home, "DO_NOT_TRACK": "1", "COLUMNS": "200"})
    assert b"_.png" in out, out


check_socket()
print("ok websocket-client", flush=True)
check_cli()
print("ok comfy-cli")
