# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs patch_cases.py on a cluster of its own, whose agents have PyTorch."""

import contextlib
import os
import pathlib
import re
import subprocess
import sys
import unittest

from cluster import Cluster
from report import row
from world import World

CASES = pathlib.Path(__file__).with_name("patch_cases.py")
FOLDERS = ("diffusion_models", "controlnet", "model_patches")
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
        cluster.agents.pop(name).stop()


def run_cases(distorch, checkout, folder: pathlib.Path, tests=()) -> subprocess.CompletedProcess:
    models = folder / "models"
    for name in FOLDERS:
        (models / name).mkdir(parents=True)
    cluster = Cluster(distorch, folder / "cluster", [models / name for name in FOLDERS])
    try:
        cluster.env.update(TORCH)
        for name in "ab":
            cluster.agent(name, "2GB")
        env = {**os.environ, "DISTORCH_CONNECTION": cluster.connection("patches"), **LIKE_WORKERS}
        command = [sys.executable, "-B", CASES, checkout, models, *tests]
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=1200, check=False)
    finally:
        cluster.stop()


class Patches(unittest.TestCase):
    world: World

    def test_patches(self):
        done = run_cases(self.world.cluster.distorch, self.world.checkout, self.world.folder / "patches")
        passed = len(re.findall(r"\bok$", done.stderr, re.MULTILINE))
        row("groups of patches, ControlNets and LoRAs on recorded models", f"{passed} passed", "bit-identical", not done.returncode)
        self.assertEqual(done.returncode, 0, done.stderr)
