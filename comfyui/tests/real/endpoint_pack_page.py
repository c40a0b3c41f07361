# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Uses Inspire's Global Seed and Easy-Use's image chooser in ComfyUI's page, through the endpoint with two workers.

Run it with ComfyUI's Python. endpoint_pack_page.mjs has the steps.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
from importlib.resources import files
from pathlib import Path

from comparison.rig import start_farm

PACKS = ["ComfyUI-Inspire-Pack", "ComfyUI-Easy-Use"]


def main() -> int:
    """Returns the exit code of the browser's script."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--comfyui", type=Path, required=True)
    parser.add_argument("--distorch", type=Path, required=True)
    parser.add_argument("--packs", type=Path, required=True, help="a folder with " + " and ".join(PACKS))
    options = parser.parse_args()
    packs = [options.packs / name for name in PACKS]
    for pack in packs:
        if not pack.is_dir():
            parser.error(f"there is no {pack}: clone that node pack there")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    frontend = Path(str(files("comfyui_frontend_package") / "static"))
    with contextlib.ExitStack() as stack:
        farm = start_farm(stack, options.comfyui, options.distorch, 2, frontend=frontend, packs=packs)
        farm.run_command("comfy", "routes", "allow", "/easyuse", "/inspire")
        settings = {"url": f"http://127.0.0.1:{farm.port}", "out": os.environ.get("PAGE_SCREENSHOTS")}
        script = Path(__file__).with_suffix(".mjs")
        return subprocess.run(["node", script], input=json.dumps(settings), text=True, timeout=900).returncode


if __name__ == "__main__":
    sys.exit(main())
