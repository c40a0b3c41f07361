# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A ComfyUI on Linux whose second PC runs the Windows builds of distorch, Python and PyTorch under Wine.

test/windows/run.sh starts Wine, and sets the variables that this file reads.
"""

import argparse
import dataclasses
import json
import os
import pathlib
import shutil
import unittest

from processes import Process, free_port
from world import PACK

from .checks import XL
from .household import LIMIT, PACKS, WAIT_SECONDS, Household

WINE = PACK.parent / "test/windows/wine.sh"


def on_drive(path):
    return f"Z:{path}".replace("/", "\\")


def start_under_wine(name, arguments, folder):
    return Process(name, ["sh", WINE, *arguments], folder / f"{name}.log", dict(os.environ), folder)


class MixedHousehold(Household):
    def _start_attic(self):
        """run.sh ends Wine's programs. Stopping a Process ends only the shell before one."""
        portable = pathlib.Path(os.environ["WINE_PORTABLE"])
        python = portable / "python_embeded/python.exe"
        base = self._folder / "阁楼 attic"
        pack = base / "custom_nodes/distorch"
        shutil.copytree(PACK, pack, ignore=shutil.ignore_patterns("tests", "__pycache__"))
        shutil.copy(PACKS / "small_models.py", pack.parent)
        settings = base / "user/default/comfy.settings.json"
        settings.parent.mkdir(parents=True)
        settings.write_text('{"distorch.allowedPacks": "small_models"}')  # It defines the narrow models.
        offer = base / "user/distorch-guest.json"
        flags = ["--cpu", "--port", free_port(), "--base-directory", on_drive(base), "--front-end-root", on_drive(base)]
        flags += ["--database-url", "sqlite:///:memory:", "--offline", "--use-pytorch-cross-attention"]
        comfy = start_under_wine("comfyui", [python, "-s", on_drive(portable / "ComfyUI/main.py"), *flags], base)
        comfy.wait_for(WAIT_SECONDS, offer.exists)

        command = [on_drive(python), "-s", on_drive(pack / "lookahead/child/program.py"), "--guest", on_drive(offer)]
        config = base / "distorch.json"
        config.write_text(json.dumps({"agent": {"direct_jobs": {"command": command, "clients": ["comfyui"]}}}))
        token, ready = base / "token", base / "ready"
        self.cluster.command("token", "create", "--out", token)
        paths = {"--config": config, "--join-file": token, "--ready-file": ready, "--data-dir": base / "data"}
        paths["--models"] = self.cluster.models
        flags = ["--name", "attic", "--listen", "127.0.0.1:0", "--memory", "2GB", "--threads", "1"]
        flags += [f"{flag}={on_drive(path)}" for flag, path in paths.items()]
        agent = start_under_wine("agent", [pathlib.Path(os.environ["WINE_DIR"], "distorch.exe"), "agent", *flags], base)
        agent.wait_for(WAIT_SECONDS, ready.exists)


class WineGuest(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch and folder.

    def test_a_guest_under_wine_serves_a_queue(self):
        folder = self.options.folder / "wine-guest"
        folder.mkdir()
        # Both PCs must have the same replaced functions. In the repository, the file would count as distorch's code.
        packs = {"small_models.py": shutil.copy(PACKS / "small_models.py", folder)}
        home = MixedHousehold(self.options.comfyui, self.options.distorch, folder, packs)
        self.addCleanup(home.stop)
        home.run_on_attic(XL)  # The guest starts, and gets the files.
        home.comfy.post("/settings", {"distorch.route": "attic"})
        workflows = [dataclasses.replace(XL, noise_seed=seed) for seed in range(4)]
        errors = []
        for workflow, result in zip(workflows, home.run_queue(workflows)):
            self.assertEqual((result.is_served, result.used_models), (True, []), result.log)
            self.assertEqual(result.engines, {"comfyui"})
            errors.append(result.measure_distance(home.run_alone(workflow)))
        self.assertLess(max(errors), LIMIT)
        print(f"the guest has served {len(errors)} prompts, within {max(errors):.1e}", end=" ")
