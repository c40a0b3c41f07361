# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A cluster of PyTorch agents whose free memory forces a model into a given number of stages."""

import concurrent.futures
import contextlib
import importlib
import os
import pathlib
import sys
from unittest import mock

from cluster import Cluster
from processes import wait_for

NAMES, SPARE = ("a", "b", "c"), "d"  # the spare agent replaces a killed one
MEMORY = 2_000_000_000  # bytes of each agent
BISECTIONS = 16  # Each stage needs almost 100 MB beside its blocks, which may have only 100 kB.


def first_pipeline(deployment: dict) -> list[dict]:
    """Returns the stages that one forward passes. Further pipelines are replicas."""
    return [stage for stage in deployment["plan"] if stage["pipeline"] == 0]


class Agents:
    def __init__(self, distorch: pathlib.Path, folder: pathlib.Path, models: pathlib.Path, has_spare: bool):
        self.cluster, self.killed = Cluster(distorch, folder, [models]), set()
        self.trials = {}  # stages by free bytes, for messages; 0 if the model did not fit
        self.names = (*NAMES, SPARE) if has_spare else NAMES
        self.cluster.env.update(
            DISTORCH_AGENT_ENGINE="torch",
            DISTORCH_AGENT_TORCH_PYTHON=sys.executable,
            DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS="all",
        )
        # With more, plans could use the disk instead of stages.
        self.cluster.env["DISTORCH_UPLOADS_STORAGE"] = f"{MEMORY}B"

    def __enter__(self):
        try:
            with concurrent.futures.ThreadPoolExecutor() as threads:
                list(threads.map(self._start, self.names))
            self._cordon_spare()
            os.environ["DISTORCH_CONNECTION"] = self.cluster.connection("classes")
            self.pack = importlib.import_module("comfyui")
            self.client = self.pack.cluster.endpoint.state.cluster.client()
        except BaseException:
            self.cluster.stop()
            raise
        return self

    def __exit__(self, *_):
        self.cluster.stop()

    def _start(self, name: str):
        self.cluster.agent(name, f"{MEMORY}B")

    def _cordon_spare(self):
        """Keeps the spare agent out of plans. With it, the planner may go from two stages to four."""
        if SPARE in self.names:
            self.cluster.command("cordon", SPARE)

    def list_deployments(self) -> list[dict]:
        return self.client.get("/v1/deployments")["deployments"]

    def find_stages(self) -> list[str]:
        """Returns the agents of the recorded deployment that has the most stages, in order."""
        plans = [[stage["node"] for stage in first_pipeline(d)] for d in self.list_deployments() if d.get("recorded")]
        return max(plans, key=len, default=[])

    def kill(self, name: str):
        self.cluster.command("uncordon", SPARE)
        self.cluster.agents.pop(name).kill()
        self.killed.add(name)

    def reset(self):
        """Removes all deployments, and starts the killed agents again."""
        for d in self.list_deployments():
            self.client.call("DELETE", f"/v1/deployments/{d['name']}")
        self.trials.clear()
        while self.killed:
            self._start(self.killed.pop())
        self._cordon_spare()

    @contextlib.contextmanager
    def cutting(self, stages: int):
        """Makes the node pack's deployments reserve so much memory that they need this many agents."""
        send = type(self.client).send

        def reserving(client, method, path, value, *args, **kwargs):
            def acquire(reserve: int) -> dict:
                return send(
                    client, method, path, {**value, "spec": {**value["spec"], "reserve": reserve}}, *args, **kwargs
                )

            if (method, path) == ("POST", "/v1/deployments") and stages > 1:
                return self._acquire_stages(acquire, stages)
            return send(client, method, path, value, *args, **kwargs)

        with mock.patch.object(type(self.client), "send", reserving):
            yield

    def _acquire_stages(self, acquire, stages: int) -> dict:
        """Returns a deployment with this many stages if there is one. It bisects the logarithm of the free memory."""
        low, high = 64 << 20, MEMORY
        for _ in range(BISECTIONS):
            free = int((low * high) ** 0.5)
            try:
                deployment = acquire(MEMORY - free)
            except self.pack.errors.ClusterError as e:
                if e.details.get("feasible") is not False:
                    raise
                low, self.trials[free] = free, 0
                continue
            count = self.trials[free] = len(self._await_plan(deployment["name"]))
            if count == stages:
                return deployment
            low, high = (free, high) if count > stages else (low, free)
        return acquire(0)

    def _await_plan(self, name: str) -> list[dict]:
        def find_plan():
            deployment = self.client.get(f"/v1/deployments/{name}")
            return deployment["state"] != "placing" and first_pipeline(deployment)

        return wait_for(f"a plan for {name}", 60, find_plan)
