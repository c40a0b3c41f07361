# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""build_button.py DOWNLOADS runs the builder of Set up distorch on Windows, without ComfyUI and PyTorch.

DOWNLOADS is the folder cache/download of a Go module cache with the pinned toolchain. A local server offers it as
GOPROXY. The clone has the real internal/build, and a tiny program.
"""

import functools
import http.server
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import types
from unittest import mock

ROOT = pathlib.Path(__file__).absolute().parents[3]
PROGRAM = """package main
import "os"
var stamp string
func main() { os.Stdout.WriteString("version " + stamp); os.Stdin.Read([]byte{0}) }
"""

sys.modules["torch"] = mock.Mock()
for name in ("comfyui", "comfyui.comfy_internals.boundary"):  # Their __init__.py needs ComfyUI.
    sys.modules[name] = types.ModuleType(name)
    sys.modules[name].__path__ = [str(ROOT.joinpath(*name.split(".")))]

from comfyui.comfy_internals.host import installed  # noqa: E402
from comfyui.setup.building.builder import Builder  # noqa: E402


def build(clone, release):
    (clone / "VERSION").write_text(release)
    builder = Builder(clone, lambda: None)
    builder.start()
    while builder.status.progress:
        time.sleep(0.2)
    assert not builder.status.failure, ascii(builder.status.failure)
    assert installed.read_version(clone / "bin" / "distorch.exe") == f"{release}+devel"


def main():
    assert ".zip" in shutil.__file__ and not shutil.which("go")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=sys.argv[1])
    server = http.server.HTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ["GOPROXY"] = f"http://127.0.0.1:{server.server_port}"
    clone = pathlib.Path(tempfile.mkdtemp(), "我的 节点")
    shutil.copytree(ROOT / "internal" / "build", clone / "internal" / "build")
    (clone / "go.mod").write_text("module example.com/small\n\ngo 1.27.0\n")
    (clone / "cmd" / "distorch").mkdir(parents=True)
    (clone / "cmd" / "distorch" / "main.go").write_text(PROGRAM)
    build(clone, "1.0.0")
    with subprocess.Popen([clone / "bin" / "distorch.exe"], stdin=subprocess.PIPE, stdout=subprocess.PIPE):
        build(clone, "1.0.1")  # Windows cannot replace a running program.
    print("ok: the program was built and updated")


main()
