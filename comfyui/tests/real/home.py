# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Two PCs with unequal simulated GPUs, which keep their addresses over restarts.

den runs `distorch up` and has the model files. attic runs an agent and has none.
"""

import json
import pathlib
import subprocess

from processes import Process, cluster_environment, free_port, wait_for

START_SECONDS = 120

# The demo model takes 35 MB in f32, so it is resident only on both GPUs together.
GPU_BYTES = {"den": 24_000_000, "attic": 19_000_000}


class Home:
    def __init__(self, distorch: pathlib.Path, folder: pathlib.Path, models: pathlib.Path):
        self.distorch, self.folder, self.models = distorch, folder, models
        self.env = cluster_environment()
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in ("coordinator", "etcd", "den", "attic")}
        self.processes: dict[str, Process] = {}
        self.starts = 0

    def start(self):
        self._start(
            "den",
            [
                "up",
                "--listen",
                self.addresses["coordinator"],
                "--etcd-listen",
                self.addresses["etcd"],
                "--agent-listen",
                self.addresses["den"],
                "--models",
                self.models,
            ],
        )
        self.start_attic()

    def start_attic(self):
        token, join = self.folder / "attic.token", []
        if not token.exists():
            self._command("token", "create", "--out", token)
            join = ["--join-file", token]
        self._start("attic", ["agent", "--listen", self.addresses["attic"], *join])
        wait_for("both PCs", START_SECONDS, lambda: len(self._json("nodes")) == 2, 0.2)

    def kill_attic(self):
        self.processes.pop("attic").kill()

    def stop(self):
        while self.processes:
            self.processes.popitem()[1].stop()

    def connection_line(self) -> str:
        return self._command("token", "create", "--client", "comfyui").strip()

    def deployments(self) -> list:
        return self._json("status")

    def deployment(self, file: str) -> dict:
        (found,) = (d for d in self.deployments() if d["spec"]["model_name"] == file)
        return found

    def is_ready(self, file: str) -> bool:
        return self.deployment(file)["ready"]

    def layout(self, file: str) -> list:
        """Returns where the plan of a model puts its blocks, without forecasts."""
        stages = self.deployment(file)["plan"]["stages"]
        return [
            {key: stage.get(key) or None for key in ("node", "device", "first_block", "blocks", "stored", "tiers")}
            for stage in stages
        ]

    def lowest_gpu_use(self, file: str) -> float:
        """Returns the smallest fraction of a GPU's memory that a model's plan uses."""
        return min(stage["peak_bytes"] / GPU_BYTES[stage["node"]] for stage in self.deployment(file)["plan"]["stages"])

    def describe(self) -> str:
        """Returns the status and the ends of the logs, for a test that failed."""
        parts = [f"{name}:\n{process.tail()}" for name, process in self.processes.items()]
        try:
            parts.append(self._command("status"))
        except (RuntimeError, subprocess.TimeoutExpired) as e:
            parts.append(str(e))
        return "\n\n".join(parts)

    def _start(self, name: str, args: list):
        self.starts += 1
        ready = self.folder / f"{name}-{self.starts}.ready"
        devices = ["--device", f"sim:0 memory={GPU_BYTES[name]}B h2d=200MB/s threads=1", "--device", "cpu off"]
        command = [
            self.distorch,
            *args,
            *devices,
            "--name",
            name,
            "--data-dir",
            self.folder / name,
            "--ready-file",
            ready,
        ]
        self.processes[name] = Process(name, command, ready.with_suffix(".log"), self.env)
        self.processes[name].wait_for(START_SECONDS, lambda: ready.exists() and ready.stat().st_size)

    def _command(self, *args) -> str:
        done = subprocess.run(
            [self.distorch, *args, "--data-dir", self.folder / "den", "--coordinator", self.addresses["coordinator"]],
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"distorch {' '.join(map(str, args))}: code {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def _json(self, command: str) -> list:
        return json.loads(self._command(command, "-o", "json"))
