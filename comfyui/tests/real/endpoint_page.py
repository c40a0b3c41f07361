# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's own page through the worker endpoint, driven by Chromium. endpoint_page.mjs has the steps.

`make test-comfyui` runs it as the check EndpointPage. To run it alone, use ComfyUI's Python:
endpoint_page.py --comfyui DIR --distorch FILE
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import unittest
from importlib.resources import files
from pathlib import Path

from comparison.rig import start_farm
from differential import Client


class EndpointPage(unittest.TestCase):
    options: argparse.Namespace

    def test_page_runs_a_loop_on_a_worker(self) -> None:
        frontend = Path(str(files("comfyui_frontend_package") / "static"))
        with contextlib.ExitStack() as stack:
            farm = start_farm(stack, self.options.comfyui, self.options.distorch, 1, frontend=frontend)
            [worker] = farm.servers
            earlier = len(read_log(worker.port))
            settings = {
                "url": f"http://127.0.0.1:{farm.port}",
                "workerURL": f"http://127.0.0.1:{worker.port}",
                "out": os.environ.get("PAGE_SCREENSHOTS"),
            }
            script = Path(__file__).with_suffix(".mjs")
            done = subprocess.run(
                ["node", script], input=json.dumps(settings), text=True, capture_output=True, timeout=600, check=False
            )
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
            print(done.stdout, end="")
            log = read_log(worker.port)[earlier:]
            self.assertIn("got prompt", log)
            self.assertNotIn("without the /api prefix", log)


def read_log(port: int) -> str:
    """Returns the recent log of a ComfyUI."""
    return Client(port).get("/internal/logs")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--comfyui", type=Path, required=True)
    parser.add_argument("--distorch", type=Path, required=True)
    EndpointPage.options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    unittest.main(argv=sys.argv[:1])
