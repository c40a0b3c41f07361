# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copy a report has the hardware, routes and gains, and no name."""

import unittest

from comfyui.checks import report_history, report_summary
from comfyui.scheduler.placement.routes import Engine
from comfyui.scheduler.records import File, Record, Sampling

GIB = 2**30
WORK = "Flux, 1x16x128x128, 20 steps"


def describe_record(sampling):
    prompt = {"1": {"inputs": {"text": "zebra"}}}
    fields = "id", "attic", "zebra", True, 9.0, 9.0, 0.0, prompt, sampling.gpus, {"3": sampling}, ""
    return report_history.describe_record(Record(*fields, (File("me.png"),), 0.0), lambda text, *_: text)


def make_report(*samplings):
    gpu = {"name": "cuda:0", "kind": "cuda", "model": "RTX 3090", "memory": 24 * GIB, "driver": "580.1"}
    small = {**gpu, "model": "RTX 3060", "memory": 12 * GIB}
    return {
        "comfyui": {
            "version": "0.50.0",
            "node_pack": "0.2.0",
            "torch": "2.9",
            "python": "3.13.1",
            "os": "Windows",
            "installed_packs": ["anns-nodes"],
            "flags": ["--fast"],
            "ram_bytes": 32 * GIB,
            "cpu_threads": 16,
            "gpus": [{"model": "RTX 3090", "memory": 24 * GIB}],
        },
        "cluster": {
            "pcs": [
                {"name": "den", "runs_comfyui": True, "devices": [{"kind": "cpu", "model": "x86"}, gpu, gpu]},
                {"name": "attic", "runs_comfyui": False, "devices": [small], "link": {"bytes_per_second": 117e6}},
            ]
        },
        "gpus": [
            {"name": "den/cuda:1", "model": "RTX 3090", "is_local": True},
            {"name": "attic", "model": "RTX 3060", "is_local": False},
        ],
        "records": list(map(describe_record, samplings)),
        "last_queue": {"prompts": 8, "seconds": 50.0, "alone_seconds": 95.0, "shares": {"attic": 3}},
    }


class Summary(unittest.TestCase):
    def test_text(self):
        shared = Sampling("together", ("this GPU", "den/cuda:1"), Engine.COMFYUI, 6.0, work=WORK)
        report = make_report(
            shared._replace(seconds=30.0),
            shared._replace(alone_seconds=10.0),
            shared._replace(seconds=5.0),
            shared._replace(seconds=None),
            Sampling("elsewhere", ("attic",), Engine.COMFYUI, 25.0, is_early=True, work=WORK),
            Sampling("together", ("this GPU", "loft"), Engine.AGENT, 8.0),
        )
        expected = f"""\
distorch 0.2.0, ComfyUI 0.50.0, PyTorch 2.9
Python 3.13.1, Windows, 1 node pack
Flags: --fast

Hardware
- This PC: RTX 3090 (24.0 GiB, driver 580.1); RTX 3090 (24.0 GiB, driver 580.1); 32.0 GiB of RAM; 16 CPU threads
- Another PC: RTX 3060 (12.0 GiB, driver 580.1); a link of 0.94 Gbit/s

Samplings (median times)
- {WORK}, shared by this GPU + RTX 3090 in this PC: 6 s in 3 runs, 1.7 times as fast as ComfyUI alone (10 s)
- {WORK}, in a queue on RTX 3060 in another PC: 25 s in 1 run
- A sampler, as a split model on this GPU + another GPU: 8 s in 1 run

Last queue: 8 prompts took 50 s, 1.9 times as fast as ComfyUI alone"""
        self.assertEqual(report_summary.write(report), expected)

    def test_without_a_cluster(self):
        report = {"comfyui": make_report()["comfyui"], "cluster": {"error": "no answer"}}
        text = report_summary.write(report)
        self.assertIn("- This PC: RTX 3090 (24.0 GiB); 32.0 GiB of RAM", text)
        self.assertTrue(text.endswith("- None since ComfyUI's start."))
