# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The workflows of third-party node packs, which another PC's guest computes."""

import argparse
import os
import pathlib
import shutil
import unittest
from collections.abc import Sequence
from typing import Any
from unittest import mock

import numpy
from node_outputs import real_packs
from node_outputs.checks import plain
from node_outputs.pc import MAX_LOCAL_SHARE, PACKS
from served.household import PACKS as SERVED_PACKS
from served.wine_guest import WinePC

from .home import Build, Home, Result

# Only the sender has these. Easy-Use replaces functions of ComfyUI, and the others do so while their nodes run.
SENDERS_PACKS = ("ComfyUI-AnimateDiff-Evolved", "ComfyUI-Easy-Use", "ComfyUI-Inspire-Pack", "ComfyUI-VideoHelperSuite")
PACKS_MODELS = "custom_nodes/ComfyUI-Frame-Interpolation/ckpts"
WORKFLOWS = (plain, real_packs.fp8_with_lora, *real_packs.WORKFLOWS)
# These nodes stay in ComfyUI, because they read their pack's settings. A guest reads no such file of its own PC.
OWN_FILES = {real_packs.face_detailer: "impact-pack.ini"}
MAX_WINE_ERROR = 0.01  # Relative L2. Some workflows round to 8 bits, which amplifies the difference between builds.


class GuestWithPacks(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch, packs, folder and only.
    HOME = Home
    GPU = "rtx3060"

    @classmethod
    def setUpClass(cls) -> None:
        options = cls.options
        both, only_den = ([options.packs / name for name in names] for names in (real_packs.PACKS, SENDERS_PACKS))
        home = cls.home = cls.HOME(options, cls.__name__, [options.comfyui] * 2, [cls.GPU] * 2, both, only_den)
        cls.addClassCleanup(home.stop)
        home.den.write_models()
        shutil.copytree(home.den.models, home.attic.models, dirs_exist_ok=True)
        shutil.copytree(home.den.base / PACKS_MODELS, home.attic.base / PACKS_MODELS, dirs_exist_ok=True)
        chosen = (build for build in WORKFLOWS if any(part in name_test(build) for part in options.only))
        cls.alone = {build: cls.compute(build, "alone") for build in chosen}
        home.start_agents()
        cls.wait_for_guest()

    @classmethod
    def wait_for_guest(cls) -> None:
        cls.home.wait("attic is ready", lambda: cls.home.read_status()["readiness"]["state"] == "ready")

    @classmethod
    def compute(cls, build: Build, tag: str, **extra_data: Any) -> tuple[Result, int]:
        """Returns a result with newly loaded models, and the count of den's meter."""
        den = cls.home.den
        before = den.comfy.get("/meter")["products"]
        (result,) = den.run_queue(build, [1], f"{tag} {build.__name__}", **extra_data)
        return result, den.comfy.get("/meter")["products"] - before

    def assert_served(self, build: Build) -> None:
        alone, products = self.alone[build]
        served, served_products = self.compute(build, "served", distorch_run_on="attic")
        self.assertEqual((alone.error, served.error), ("", ""))
        self.assert_same_image(served.values, alone.values)
        note = self.home.read_status()["note"]
        if build in OWN_FILES:
            self.assertIn(OWN_FILES[build], note)
        else:
            self.assertLess(served_products, MAX_LOCAL_SHARE * products, note)

    def assert_same_image(self, served: Any, alone: Any) -> None:
        numpy.testing.assert_array_equal(served, alone)


class MixedHome(Home):
    """Its attic runs under Wine, and computes on the CPU."""

    def _make_attic(self, _stack: Any, _checkout: Any, folder: pathlib.Path, _gpu: str, packs: Sequence[Any]) -> WinePC:
        return WinePC(folder, [*packs, *PACKS.glob("*.py"), SERVED_PACKS / "small_models.py"])

    def start_attic(self) -> None:
        self.attic.start_agent(self.cluster, self.attic.models, all_nodes=True)


class WineGuestWithPacks(GuestWithPacks):
    """Wine has no Landlock, so only the observation of native calls protects the results."""

    HOME = MixedHome
    GPU = ""  # A guest on a CPU serves only a ComfyUI without a GPU.

    @classmethod
    def setUpClass(cls) -> None:
        """den computes without fused multiply-add, as the build for Windows does. RIFE's cached grid must be equal."""
        cls.enterClassContext(mock.patch.dict(os.environ, ATEN_CPU_CAPABILITY="default"))
        super().setUpClass()

    @classmethod
    def wait_for_guest(cls) -> None:
        cls.home.den.run(plain, distorch_run_on="attic")

    def assert_same_image(self, served: Any, alone: Any) -> None:
        error = numpy.linalg.norm(served - alone) / numpy.linalg.norm(alone)
        print(f"within {error:.1e}", end=" ")
        self.assertLess(error, MAX_WINE_ERROR)


def name_test(build: Build) -> str:
    return f"test_{build.__name__}"


for workflow in WORKFLOWS:
    setattr(GuestWithPacks, name_test(workflow), lambda self, build=workflow: self.assert_served(build))
