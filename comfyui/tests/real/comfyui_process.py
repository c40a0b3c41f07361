# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts a real ComfyUI, on the CPU by default. All Python tests that need its server use this launcher."""

import json
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from processes import Process, free_port

START_SECONDS = 180


class ComfyUIProcess(Process):
    """A ComfyUI on a free loopback port. Its models, outputs, settings and log are in the folder base."""

    def __init__(
        self,
        python: Path,
        checkout: Path,
        base: Path,
        env: dict[str, str],
        *,
        packs: Mapping[str, Path] | None = None,
        frontend: Path | None = None,
        flags: Sequence[str] = (),
        has_gpu: bool = False,
    ) -> None:
        """Starts the process with exactly the environment env, and does not wait: wait_for_api does.

        packs maps names in custom_nodes to their files. Without a frontend, ComfyUI serves the folder base/front.
        """
        self.port = free_port()
        for name in ("front", "user", "custom_nodes", "input"):
            (base / name).mkdir(parents=True, exist_ok=True)
        for name, target in (packs or {}).items():
            (base / "custom_nodes" / name).symlink_to(target)
        command = [
            python, "main.py", "--listen", "127.0.0.1", "--port", self.port, "--base-directory", base,
            "--database-url", f"sqlite:///{base}/user/comfyui.db", "--offline",
            "--front-end-root", frontend or base / "front", *([] if has_gpu else ["--cpu"]), *flags,
        ]
        super().__init__("ComfyUI", command, base / "log.txt", env, checkout)


def wait_for_api(process: Process, port: int) -> dict[str, Any]:
    """Returns the first answer to /system_stats of a ComfyUI or a farm. An error includes the end of the log."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def read_stats() -> dict[str, Any] | None:
        try:
            with opener.open(f"http://127.0.0.1:{port}/system_stats", timeout=30) as response:
                return json.load(response)
        except OSError:
            return None

    return process.wait_for(START_SECONDS, read_stats)
