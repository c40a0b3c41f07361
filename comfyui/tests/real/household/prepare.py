# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes FOLDER/venv, a Python with a simulated GPU, and FOLDER/templates, which has the official templates.

    prepare.py COMFYUI_DIR FOLDER [SECOND_VENV]

With SECOND_VENV, which must have ComfyUI's requirements, it also makes FOLDER/second-venv from that environment.
It needs only the standard library. ComfyUI's requirements and the templates go into the environment of the other tests.
"""

import os
import pathlib
import subprocess
import sys

REAL = pathlib.Path(__file__).resolve().parents[1]
CACHE = REAL.parents[2] / ".cache"
sys.path.append(str(REAL))
import environment  # noqa: E402


def find_packages(venv):
    return next(venv.glob("lib/python3*/site-packages"))


def make_gpu_venv(venv, sources):
    """Makes an environment with the Python of the first source, the packages of all, and a simulated GPU."""
    subprocess.run([sources[0] / "bin/python", "-m", "venv", "--without-pip", venv], check=True)
    program = REAL / "gpu/every_process.py"
    lines = [
        *map(find_packages, sources),
        *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)),  # The PCs do not inherit that variable.
        "import importlib.machinery as m; "
        f"m.SourceFileLoader('every_process', {str(program)!r}).load_module().install()",
    ]
    (find_packages(venv) / "simulated-gpu.pth").write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def main():
    checkout, folder, *second_venv = map(pathlib.Path, sys.argv[1:])
    comfyui_venv = (CACHE / "comfyui-venv").resolve()
    torch_venv = (CACHE / "venv").resolve()
    environment.prepare(comfyui_venv, torch_venv, checkout)
    (folder / "templates").symlink_to(environment.provide_templates(comfyui_venv))
    make_gpu_venv(folder / "venv", [comfyui_venv, torch_venv])
    if second_venv:
        make_gpu_venv(folder / "second-venv", second_venv)


if __name__ == "__main__":
    main()
