# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's official templates are sampled ahead unchanged. The check installs their package."""

import json
import pathlib
import subprocess
import sys
import unittest

import environment
from report import row
from world import HERE, World

MIN_SHARE = 0.95
MIN_ADOPTED_SHARE = 0.9


class Templates(unittest.TestCase):
    world: World

    def test_share_of_runs(self):
        folder = environment.provide_templates(pathlib.Path(sys.prefix))
        object_info = self.world.folder / "object_info.json"
        object_info.write_text(json.dumps(self.world.comfy.get("/object_info")), encoding="utf-8")
        command = [sys.executable, HERE / "coverage_of_workflows.py", self.world.checkout, object_info, folder]
        printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
        *_, adopted_count, adopted_share, count, share = printed.splitlines()
        row(
            f"runs of templates with every sampler ahead ({count})",
            f"{float(share):.1%}",
            f"≥ {MIN_SHARE:.0%}",
            float(share) >= MIN_SHARE,
        )
        adopted = float(share) * float(adopted_share)
        row(
            f"runs of templates without a replay ({adopted_count})",
            f"{adopted:.1%}",
            f"≥ {MIN_ADOPTED_SHARE:.0%}",
            adopted >= MIN_ADOPTED_SHARE,
        )
        self.assertGreaterEqual(float(share), MIN_SHARE, printed)
        self.assertGreaterEqual(adopted, MIN_ADOPTED_SHARE, printed)
