# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Measures resident memory while two decoded videos of 1.3 GB pass through a real cluster at once.

It needs Linux and 10 GB of RAM, so it has its own target, `make test-large`.
"""

import concurrent.futures
import os
import pathlib
import re
import unittest
from typing import Any

import torch
from models import test_recorded_cluster
from models.test_recorder import Model, noise, remote_twin

from comfyui.cluster import cluster as clusters
from comfyui.split_model import recording
from comfyui.split_model.recording import deployment

WIDTH = test_recorded_cluster.WIDTH
ROWS = 1280 * 720 * 121 * 3 // WIDTH  # of float32 values


class Cluster(test_recorded_cluster.Cluster):
    names = ("a",)

    def run(self, name: str, *args: str) -> Any:
        return super().run(name, *("16GB" if arg == "1GB" else arg for arg in args))


def read_peak_memory(pid: int) -> int:
    """Returns a process's peak resident memory in bytes."""
    found = re.search(r"VmHWM:\s+(\d+) kB", pathlib.Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


class LargeResult(unittest.TestCase):
    def test_two_videos_at_once(self) -> None:
        processes = Cluster()
        self.addCleanup(processes.close)
        os.environ["DISTORCH_CONNECTION"] = processes.line
        cluster = clusters.Cluster()
        self.addCleanup(cluster.client().close)
        file = cluster.client().get("/v1/files/header?folder=diffusion_models&name=six.safetensors")
        local = Model(WIDTH)
        weight = remote_twin(local, file["id"]).last.weight
        backend = deployment.Deployment(clusters.Target(cluster, "six", file, {}), "vae")
        inputs = [noise(ROWS, 1, seed=seed) for seed in range(2)]
        graphs = [recording.trace(lambda x: x * weight[0], x) for x in inputs]
        before = read_peak_memory(os.getpid())
        with concurrent.futures.ThreadPoolExecutor() as threads:
            results = list(threads.map(lambda i: backend.branch(i).compute(graphs[i])[0], range(2)))
        size = sum(result.nbytes for result in results)
        coordinator, pack = read_peak_memory(processes.coordinator.pid), read_peak_memory(os.getpid()) - before
        print(
            f"results {size / 1e6:.0f} MB; peak of the coordinator {coordinator / 1e6:.0f} MB; "
            f"growth of the pack {pack / 1e6:.0f} MB"
        )
        for x, result in zip(inputs, results):
            for rows, got in zip(x.split(1 << 14), result.view(torch.float32).view(ROWS, WIDTH).split(1 << 14)):
                self.assertTrue(torch.equal(got, rows * local.last.weight[0]))
        self.assertLess(coordinator, 1 << 30)
        self.assertLess(pack, 1.1 * size)
