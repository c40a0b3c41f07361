# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The installer's test start of distorch's own ComfyUI."""

import importlib
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

from comfyui.setup import describe_guest

# Like ComfyUI, it wraps the stream again, and keeps only its encoding.
MAIN = """
import io, sys
stream = io.TextIOWrapper(sys.stdout.buffer, encoding=sys.stdout.encoding)
print("\\N{ROCKET}", file=stream, flush=True)
"""


class DescribeGuest(unittest.TestCase):
    def test_a_pack_may_print_an_emoji_to_a_pipe_of_windows(self):
        with tempfile.TemporaryDirectory() as folder:
            main = pathlib.Path(folder, "main.py")
            main.write_text(MAIN, encoding="utf-8")
            command = [sys.executable, describe_guest.__file__, str(main)]
            done = subprocess.run(command, env={**os.environ, "PYTHONIOENCODING": "cp1252"}, capture_output=True)
        self.assertEqual((done.returncode, done.stdout.decode().strip()), (0, "\N{ROCKET}"), done.stderr)

    def test_the_modules_that_it_names_exist(self):
        state = importlib.import_module(describe_guest.STATE_MODULE, "comfyui")
        offer = importlib.import_module(describe_guest.OFFER_MODULE, state.__package__)
        self.assertTrue(callable(offer.write_with_all_packs))
