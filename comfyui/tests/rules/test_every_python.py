# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Each module of the pack can be imported in ComfyUI's Python, also one that no scene needs."""

import os
import pathlib
import subprocess
import unittest

import sources
from rig.comfyui import PYTHON

TESTS = pathlib.Path(__file__).resolve().parents[1]
IMPORT_ALL = "import importlib, sys\nfor name in sys.argv[1:]: importlib.import_module(name)"


class Imports(unittest.TestCase):
    def test_every_module(self):
        names = ["comfyui." + path.removesuffix(".py").replace("/", ".") for path in sources.read_files()]
        names = [name.removesuffix(".__init__") for name in names if "prestartup" not in name]
        paths = os.pathsep.join(map(str, (TESTS / "double", TESTS.parents[1])))
        command = [PYTHON, "-B", "-W", "error::SyntaxWarning", "-c", IMPORT_ALL, *names]
        done = subprocess.run(command, env={**os.environ, "PYTHONPATH": paths}, capture_output=True, text=True)
        self.assertGreater(len(names), 300)
        self.assertEqual(done.returncode, 0, done.stderr)
