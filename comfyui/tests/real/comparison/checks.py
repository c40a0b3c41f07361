# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The comparisons as checks of `make test-comfyui`."""

import argparse
import subprocess
import sys
import unittest
from pathlib import Path


class Comparison(unittest.TestCase):
    options: argparse.Namespace

    def run_script(self, name: str) -> None:
        script = Path(__file__).resolve().parents[1] / name
        command = [sys.executable, script, "--comfyui", self.options.comfyui, "--distorch", self.options.distorch]
        self.assertEqual(subprocess.run(command, check=False).returncode, 0, "the output has the differences")


class Sequences(Comparison):
    def test_client_sees_the_same_as_with_one_comfyui(self) -> None:
        self.run_script("api_sequences.py")


class ExecutionTests(Comparison):
    def test_endpoint_passes_comfyuis_own_tests(self) -> None:
        self.run_script("execution_tests.py")
