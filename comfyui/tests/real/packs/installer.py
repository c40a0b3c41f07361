# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts a program whenever it is imported, as a pack that installs its requirements does."""

import os
import subprocess
import sys

import folder_paths

subprocess.run(
    [
        sys.executable,
        "-c",
        "import sys; open(sys.argv[1], 'a').write('x')",
        os.path.join(folder_paths.base_path, "installs"),
    ],
    check=True,
)


class InstalledSeed:
    RETURN_TYPES, FUNCTION = ("INT",), "run"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"seed": ("INT", {})}}

    def run(self, seed):
        return (seed,)


NODE_CLASS_MAPPINGS = {"InstalledSeed": InstalledSeed}
