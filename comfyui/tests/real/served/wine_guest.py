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
FIRST_START_SECONDS = 900  # The first import of the libraries compiles them.


def on_drive(path):
    return f"Z:{path}".replace("/", "\\")


def start_under_wine(name, arguments, folder):
    return Process(name, ["sh", WINE, *arguments], folder / f"{name}.log", dict(os.environ), folder)


class WinePC:
    """The PC attic. run.sh ends Wine's programs, because stopping a Process ends only the shell before one."""

    def __init__(self, folder, packs):
        """Starts its ComfyUI with copies of some packs, each of which the owner allows."""
        portable = pathlib.Path(os.environ["WINE_PORTABLE"])
        self._python = portable / "python_embeded/python.exe"
        base = self.base = folder / "阁楼 attic"
        self.models = base / "models"
        installed = base / "custom_nodes"
        shutil.copytree(PACK, installed / "distorch", ignore=shutil.ignore_patterns("tests", "__pycache__"))
        for pack in packs:
            if pack.is_dir():
                shutil.copytree(pack, installed / pack.name, ignore=shutil.ignore_patterns(".git"))
            else:
                shutil.copy(pack, installed)
        settings = base / "user/default/comfy.settings.json"
        settings.parent.mkdir(parents=True)
        settings.write_text(json.dumps({"distorch.allowedPacks": ",".join(pack.stem for pack in packs)}))
        flags = ["--cpu", "--port", free_port(), "--base-directory", on_drive(base), "--front-end-root", on_drive(base)]
        flags += ["--database-url", "sqlite:///:memory:", "--offline", "--use-pytorch-cross-attention"]
        # Unlike a console, the log file would get a code page that lacks the folder's name.
        command = [self._python, "-s", "-X", "utf8", on_drive(portable / "ComfyUI/main.py"), *flags]
        self._comfy = start_under_wine("comfyui", command, base)

    def start_agent(self, cluster, models, **consent):
        """consent has further keys of agent.direct_jobs."""
        base = self.base
        offer = base / "user/distorch-guest.json"
        self._comfy.wait_for(FIRST_START_SECONDS, offer.exists)
        program = base / "custom_nodes/distorch/lookahead/child/program.py"
        command = [on_drive(self._python), "-s", on_drive(program), "--guest", on_drive(offer)]
        config = base / "distorch.json"
        direct_jobs = {"command": command, "clients": ["comfyui"], **consent}
        config.write_text(json.dumps({"agent": {"direct_jobs": direct_jobs}}))
        token, ready = base / "token", base / "ready"
        cluster.command("token", "create", "--out", token)
        paths = {"--config": config, "--join-file": token, "--ready-file": ready, "--data-dir": base / "data"}
        paths["--models"] = models
        flags = ["--name", "attic", "--listen", "127.0.0.1:0", "--memory", "2GB", "--threads", "1"]
        flags += [f"{flag}={on_drive(path)}" for flag, path in paths.items()]
        agent = start_under_wine("agent", [pathlib.Path(os.environ["WINE_DIR"], "distorch.exe"), "agent", *flags], base)
        agent.wait_for(WAIT_SECONDS, ready.exists)


class MixedHousehold(Household):
    def _start_attic(self):
        WinePC(self._folder, [PACKS / "small_models.py"]).start_agent(self.cluster, self.cluster.models)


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
