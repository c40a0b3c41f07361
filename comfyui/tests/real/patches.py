# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The checks that need agents with PyTorch, because the MODEL is recorded."""

import contextlib
import os
import pathlib
import subprocess
import sys
import unittest

from cluster import Cluster
from report import row
from world import World

CASES = pathlib.Path(__file__).with_name("patch_cases.py")
TORCH = {"DISTORCH_AGENT_ENGINE": "torch", "DISTORCH_AGENT_TORCH_PYTHON": sys.executable}
LIKE_WORKERS = {"OMP_NUM_THREADS": "1", "MKL_CBWR": "AUTO,STRICT", "MKL_DYNAMIC": "FALSE"}  # for identical rounding


@contextlib.contextmanager
def torch_agent(cluster: Cluster, name: str = "torch"):
    """Adds an agent that can compute recorded graphs to a cluster of native agents."""
    known = {d["name"] for d in cluster.deployments()}
    native, cluster.env = cluster.env, {**cluster.env, **TORCH}
    try:
        cluster.agent(name, "2GB")
    finally:
        cluster.env = native
    try:
        yield
    finally:
        for deployment in {d["name"] for d in cluster.deployments()} - known:
            cluster.command("undeploy", deployment)
        if name in cluster.agents:  # a check may have killed it
            cluster.agents.pop(name).stop()


class Patches(unittest.TestCase):
    world: World

    def test_patches(self):
        world = self.world
        command = [sys.executable, "-B", CASES, world.checkout, world.cluster.distorch, world.folder / "patches"]
        is_equal = subprocess.run(command, env={**os.environ, **LIKE_WORKERS}, check=False).returncode == 0
        row(
            "patches, ControlNets and LoRAs on recorded models", "equal" if is_equal else "-", "bit-identical", is_equal
        )
        self.assertTrue(is_equal)
