# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Two PCs that have different releases of ComfyUI. It needs a second checkout."""

import argparse
import shutil
import unittest
from typing import Any

import numpy
from node_outputs.workflows import Workflow

from .home import UNEQUAL_GPU, Home
from .laptop import upscale, write_pickles

ON_ATTIC = {"distorch_run_on": "attic"}


def render(g: Workflow, sampler: str = "euler_ancestral") -> Any:
    g.load(f"{g.seed} foxes").patch("LoraLoaderModelOnly", lora_name="xl_lokr.safetensors", strength_model=0.8)
    return upscale(g, g.render(sampler_name=sampler))


class OtherRelease(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, other_comfyui, distorch and folder.

    def test_an_equal_gpu_serves_with_equal_pixels_after_its_repeat(self) -> None:
        numpy.testing.assert_array_equal(*self.serve_after_repeat("rtx3060"))

    def test_an_unequal_gpu_serves_within_rounding_after_its_repeat(self) -> None:
        served, alone = self.serve_after_repeat(UNEQUAL_GPU)
        self.assertTrue(0 < numpy.abs(served - alone).mean() < 0.02)

    def serve_after_repeat(self, gpu: str) -> tuple[Any, Any]:
        """Returns attic's image and den's."""
        options = self.options
        home = Home(options, f"OtherRelease-{gpu}", (options.comfyui, options.other_comfyui), ("rtx3060", gpu))
        self.addCleanup(home.stop)
        den = home.den
        den.write_models()
        write_pickles(den.models)
        shutil.copytree(den.models, home.attic.models, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.pth"))
        home.start_agents()
        home.wait("attic is ready", lambda: home.read_status()["readiness"]["state"] == "ready")
        self.assertEqual([each["route"] for each in den.run(render, 1).samplers], ["here"])

        def has_verdict() -> bool:
            return any(text in den.comfy.process.log.read_bytes() for text in (b"has repeated", b"no longer computes"))

        home.wait("attic's repeat", has_verdict)
        served = den.run(render, 2, **ON_ATTIC)
        origin = {"route": "elsewhere", "gpus": ["attic"], "engine": "comfyui"}
        expected = [{**origin, "comfyui_version": home.attic.comfy.version}]
        self.assertEqual(served.samplers, expected, den.comfy.process.tail())
        unproven = den.run(lambda g: render(g, "heun"), 3, **ON_ATTIC)
        self.assertEqual((unproven.error, [each for each in unproven.samplers if "comfyui_version" in each]), ("", []))
        den.comfy.post("/settings", {"distorch.route": "here"})
        alone = den.run(render, 2)
        self.assertEqual([each["route"] for each in alone.samplers], ["here"])
        error = numpy.abs(served.values - alone.values).max()
        print(f"{home.attic.comfy.version} on an {gpu} serves {den.comfy.version}, within {error:.2g}", end=" ")
        return served.values, alone.values
