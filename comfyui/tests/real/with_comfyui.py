# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs a command beside a real ComfyUI, whose address it gets in COMFYUI_URL: with_comfyui.py CHECKOUT COMMAND..."""

import os
import pathlib
import subprocess
import sys
import tempfile

from server import ComfyUI

SOCKET_NODE = "websocket_image_save.py"  # a node pack that comes with ComfyUI


def main():
    checkout = pathlib.Path(sys.argv[1]).resolve()
    packs = {SOCKET_NODE: checkout / "custom_nodes" / SOCKET_NODE}
    with tempfile.TemporaryDirectory() as base:
        comfyui = ComfyUI(pathlib.Path(sys.executable), checkout, pathlib.Path(base), packs, {}, [])
        try:
            comfyui.wait()
            environment = {**os.environ, "COMFYUI_URL": f"http://127.0.0.1:{comfyui.port}"}
            return subprocess.run(sys.argv[2:], env=environment, check=False).returncode
        finally:
            comfyui.stop()


if __name__ == "__main__":
    sys.exit(main())
