# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts the endpoint with real ComfyUIs as its workers."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from comfyui_process import ComfyUIProcess, wait_for_api
from processes import Process, cluster_environment, free_port, wait_for


@dataclass
class Farm:
    """A running endpoint. servers has its workers, followed by the ComfyUIs that are no workers."""

    port: int
    servers: list[ComfyUIProcess]
    folder: Path
    distorch: Path
    address: str
    env: dict[str, str]
    coordinator: Process

    def run_command(self, *arguments: str) -> str:
        """Returns the output of an administrator's command."""
        command = [self.distorch, *arguments, "--data-dir", self.folder / "data", "--coordinator", self.address]
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode:
            raise RuntimeError(f"distorch {' '.join(arguments)}: exit code {done.returncode}: {done.stderr}")
        return done.stdout

    def add_worker(self, index: int) -> None:
        """Registers the last worker, and waits until it is connected."""
        self.run_command("comfy", "add", f"http://127.0.0.1:{self.servers[index].port}", "--name", name_worker(index))
        wait_for(f"{name_worker(index)} to connect", 180, lambda: self.count_workers() == index + 1)

    def remove_worker(self, index: int) -> None:
        """Unregisters the last worker, and waits until it is gone."""
        self.run_command("comfy", "remove", name_worker(index))
        wait_for(f"{name_worker(index)} to leave", 180, lambda: self.count_workers() == index)

    def count_workers(self) -> int:
        """Returns the number of connected workers."""
        return len(wait_for_api(self.coordinator, self.port)["devices"])


def name_worker(index: int) -> str:
    """Returns the name under which a worker is registered."""
    return f"worker-{index}"


def list_packs(folder: Path | None) -> list[Path]:
    """Returns the node packs in a folder, or none for None."""
    return sorted(path for path in folder.iterdir() if (path / "__init__.py").is_file()) if folder else []


def start_farm(
    stack: contextlib.ExitStack,
    comfyui: Path,
    distorch: Path,
    workers: int,
    others: int = 0,
    *,
    frontend: Path | None = None,
    packs: Sequence[Path] = (),
    flags: Sequence[str] = (),
    port: int | None = None,
) -> Farm:
    """Starts all processes and waits for them. The stack stops them. Each ComfyUI gets the packs and the flags."""
    comfyui, distorch = comfyui.resolve(), distorch.resolve()
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    # ComfyUI keeps a prompt's outputs in a set, so the hash seed decides their order. Some packs run pip on import.
    env = cluster_environment() | {"PYTHONHASHSEED": "0", "PIP_NO_INDEX": "1"}
    env |= {"HOME": str(folder), "OMP_NUM_THREADS": "1"}
    env["PYTHONDONTWRITEBYTECODE"] = "" if os.environ.get("PYTHONPYCACHEPREFIX") else "1"

    servers = []
    for index in range(workers + others):
        base = folder / f"comfyui-{index}"
        (base / "custom_nodes").mkdir(parents=True)
        for pack in packs:  # Each ComfyUI gets a copy, because packs write to their own folders.
            if pack.is_dir():
                shutil.copytree(pack, base / "custom_nodes" / pack.name, ignore=shutil.ignore_patterns(".git"))
            else:
                shutil.copy(pack, base / "custom_nodes")
        servers.append(ComfyUIProcess(Path(sys.executable), comfyui, base, env, frontend=frontend, flags=flags))
        stack.callback(servers[-1].stop)

    port, address = port or free_port(), f"127.0.0.1:{free_port()}"
    up = [distorch, "up", "--no-mdns", "--no-agent", "--data-dir", folder / "data", "--listen", address]
    up += ["--comfy-listen", f"127.0.0.1:{port}"]
    for flag in ("--etcd-listen", "--etcd-peer-listen", "--health-listen"):
        up += [flag, f"127.0.0.1:{free_port()}"]
    coordinator = Process("coordinator", up, folder / "coordinator.log", env, folder)
    stack.callback(coordinator.stop)

    for server in servers:
        wait_for_api(server, server.port)
        if "(IMPORT FAILED)" in server.log.read_text(encoding="utf-8"):
            raise RuntimeError(f"a node pack did not load; put its requirements into PYTHONPATH:\n{server.tail(80)}")
    wait_for_api(coordinator, port)
    farm = Farm(port, servers, folder, distorch, address, env, coordinator)
    for index in range(workers):
        farm.add_worker(index)
    return farm
