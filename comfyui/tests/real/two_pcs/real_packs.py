# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The workflows of third-party node packs, which another PC's guest computes."""

import argparse
import shutil
import unittest

import numpy
from node_outputs import real_packs
from node_outputs.checks import plain
from node_outputs.pc import MAX_LOCAL_SHARE

from .home import Build, Home, Result

# Only the sender has these. Easy-Use replaces functions of ComfyUI, and the others do so while their nodes run.
SENDERS_PACKS = ("ComfyUI-AnimateDiff-Evolved", "ComfyUI-Easy-Use", "ComfyUI-Inspire-Pack", "ComfyUI-VideoHelperSuite")


class GuestWithPacks(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch, packs and folder.

    @classmethod
    def setUpClass(cls) -> None:
        options = cls.options
        both, only_den = ([options.packs / name for name in names] for names in (real_packs.PACKS, SENDERS_PACKS))
        home = cls.home = Home(options, cls.__name__, [options.comfyui] * 2, ["rtx3060"] * 2, both, only_den)
        cls.addClassCleanup(home.stop)
        home.den.write_models()
        shutil.copytree(home.den.models, home.attic.models, dirs_exist_ok=True)
        home.start_agents()
        home.wait("attic is ready", lambda: home.read_status()["readiness"]["state"] == "ready")

    def run_on(self, place: str, build: Build) -> tuple[Result, int]:
        """Returns a result with newly loaded models, and the number of matrix products on den's GPU."""
        comfy = self.home.den.comfy
        comfy.post("/settings", {"distorch.route": place})
        before = comfy.get("/meter")["products"]
        (result,) = self.home.den.run_queue(build, [1], f"{self.id()} {place}")
        self.assertEqual(result.error, "")
        return result, comfy.get("/meter")["products"] - before

    def assert_served(self, build: Build) -> None:
        self.home.den.comfy.post("/distorch/retry", {})  # Two misses in a row would suspend the workflow's jobs.
        served, served_products = self.run_on("attic", build)
        details = f"{self.home.read_status()['note']}\n{self.home.den.comfy.process.tail()}"
        alone, products = self.run_on("here", build)
        numpy.testing.assert_array_equal(served.values, alone.values)
        self.assertLess(served_products, MAX_LOCAL_SHARE * products, details)


for workflow in (plain, *real_packs.WORKFLOWS):
    setattr(GuestWithPacks, f"test_{workflow.__name__}", lambda self, build=workflow: self.assert_served(build))
