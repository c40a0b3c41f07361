# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A distorch cluster of processes on this machine, with state of its own."""

import json
import pathlib
import subprocess

from processes import Process, cluster_environment, wait_for

START_SECONDS = 60


class Cluster:
    def __init__(self, distorch: pathlib.Path, folder: pathlib.Path, models: list, *flags: str):
        self.distorch, self.folder, self.models = distorch, folder, ",".join(str(m) for m in models)
        self.agents: dict[str, Process] = {}
        self.env = cluster_environment()
        folder.mkdir()
        self.coordinator, self.address = self._start("coordinator", [
            "up", "--no-agent", "--listen", "127.0.0.1:0", "--etcd-listen", "127.0.0.1:0", *flags])

    def _start(self, name: str, args: list):
        ready = self.folder / f"{name}.ready"
        ready.unlink(missing_ok=True)
        p = Process(name, [self.distorch, *args, "--data-dir", self.folder / name, "--ready-file", ready], self.folder / f"{name}.log", self.env)
        try:
            p.wait_for(START_SECONDS, lambda: ready.exists() and ready.stat().st_size)
        except BaseException:
            p.stop()
            raise
        return p, json.loads(ready.read_text())["address"]

    def agent(self, name: str, memory: str, *flags: str):
        """An agent that computes on one thread of the CPU."""
        token = self.folder / f"{name}.token"
        self.command("token", "create", "--out", token, "--force")
        self.agents[name], _ = self._start(name, [
            "agent", "--name", name, "--listen", "127.0.0.1:0", "--join-file", token, "--models", self.models, "--memory", memory, "--threads", "1", *flags])

    def stop_agent(self, name: str):
        """Stops an agent if it is running."""
        if name in self.agents:
            self.agents.pop(name).stop()

    def reset_agent(self, name: str, memory: str):
        """Starts or restarts an agent."""
        self.stop_agent(name)
        self.agent(name, memory)

    def command(self, *args) -> str:
        """What a command of an operator prints."""
        done = subprocess.run(
            [self.distorch, *args, "--data-dir", self.folder / "coordinator", "--coordinator", self.address],
            env=self.env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode:
            raise RuntimeError(f"distorch {' '.join(str(a) for a in args)}: code {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def connection(self, client: str) -> str:
        """A connection line for a client of this name."""
        line = self.command("token", "create", "--client", client).strip()
        if not line.startswith("distorch1."):
            raise RuntimeError(f"token create --client printed no connection line but {line[:200]!r}")
        return line

    def deploy(self, name: str, workload: str, dtype: str, pins: dict, model: str = "demo"):
        args = [x for node, blocks in pins.items() for x in ("--pin", f"{node}={blocks}")]
        self.command("deploy", name, "--model", model, "--workload", workload, "--dtype", dtype, "--wait", *args)

    def copies(self, file: str) -> int:
        """How many nodes hold a checkpoint."""
        return next((len(m["holders"]) for m in json.loads(self.command("models", "-o", "json")) if m["name"] == file), 0)

    def status(self, name: str) -> dict:
        return json.loads(self.command("status", name, "-o", "json"))[0]

    def deployments(self) -> list:
        return json.loads(self.command("deployments", "-o", "json"))

    def undeploy_all(self):
        names = {d["name"] for d in self.deployments()}
        for name in names:
            if name.removesuffix(".low") not in names - {name}:  # the second of a pair goes with the first
                self.command("undeploy", name)

    def ready_nodes(self) -> set:
        """Names of the nodes that are there."""
        return {n["name"] for n in json.loads(self.command("nodes", "-o", "json"))}

    def plan_nodes(self, deployment: str) -> list:
        """Returns the nodes of its stages, in order. An unloaded deployment has none."""
        plan = self.status(deployment)["plan"]
        return [s["node"] for s in plan["stages"]] if plan else []

    def wait_until(self, what: str, condition, seconds: float = 60):
        return wait_for(what, seconds, condition, 0.2)

    def stop(self):
        for p in (*self.agents.values(), self.coordinator):
            p.stop()
