# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A guest runs a third-party pack that keeps a pickle in its own folder, which cannot travel."""

import argparse
import shutil
import unittest
from typing import Any

import numpy
from node_outputs.real_packs import interpolation

from .home import Home

PACK = "ComfyUI-Frame-Interpolation"
ON_ATTIC = {"distorch_run_on": "attic"}


class OwnModels(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch, folder and packs.

    def test_a_guest_samples_without_the_file_and_interpolates_with_it(self) -> None:
        options = self.options
        home = Home(options, "OwnModels", [options.comfyui] * 2, ["rtx3060"] * 2, [options.packs / PACK])
        self.addCleanup(home.stop)
        den = home.den
        den.write_models()
        shutil.copytree(den.models, home.attic.models, dirs_exist_ok=True)
        home.start_agents()

        def await_readiness() -> None:
            home.wait("attic is ready", lambda: home.read_status()["readiness"]["state"] == "ready")

        def run_on_attic(seed: int) -> Any:
            result = den.run(interpolation, seed, **ON_ATTIC)
            self.assertEqual([each["gpus"] for each in result.samplers], [["attic"]], den.comfy.process.tail())
            return result.values

        await_readiness()
        run_on_attic(1)
        self.assertIn(f"needs {PACK}/ckpts", home.read_status()["note"])
        run_on_attic(2)
        shutil.copytree(*(pc.base / "custom_nodes" / PACK / "ckpts" for pc in (den, home.attic)))
        den.comfy.post("/distorch/retry", {})
        await_readiness()
        logged = len(den.comfy.process.log.read_bytes())
        served = [run_on_attic(seed) for seed in (3, 4)]
        self.assertNotIn(b"Comfy-VFI", den.comfy.process.log.read_bytes()[logged:])
        numpy.testing.assert_array_equal(served[1], home.attic.run(interpolation, 4).values)
