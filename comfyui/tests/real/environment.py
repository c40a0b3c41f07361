# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The Python that runs the ComfyUI under test: a virtual environment beside the one with PyTorch.

Standard library only, as it runs before anything is installed.
"""

import hashlib
import pathlib
import re
import subprocess
import sys

# torch is taken from the other environment. The templates and documents are of no use here, an OpenGL without a
# display neither.
LEFT_OUT = {"torch", "comfyui-workflow-templates", "comfyui-embedded-docs", "comfy-angle", "pyopengl"}

# diffusers has the class of the model in classes/published_cases.py. ComfyUI's own tests need the others.
TEST_PACKAGES = ["diffusers", "pytest", "websocket-client"]

TEMPLATES = "comfyui-workflow-templates-json==0.1.169"  # the official templates, without their media

def requirements(comfyui: pathlib.Path) -> list[str]:
    """The lines of the checkout's requirements.txt that its tests need."""
    lines = []
    for line in (comfyui / "requirements.txt").read_text(encoding="utf-8").splitlines():
        line = line.split("#")[0].strip()
        if line and re.split(r"[^A-Za-z0-9._-]", line)[0].lower().replace("_", "-") not in LEFT_OUT:
            lines.append(line)
    return lines


def provide_templates(venv: pathlib.Path) -> pathlib.Path:
    """Returns the folder into which the package of the templates is installed. ComfyUI cannot import it from there."""
    folder = venv / TEMPLATES.replace("==", "-")
    if not (folder / ".done").exists():
        options = ["--disable-pip-version-check", "--quiet", "--no-deps", "--upgrade", "--target", str(folder)]
        subprocess.run([str(venv / "bin" / "python"), "-m", "pip", "install", *options, TEMPLATES], check=True)
        (folder / ".done").touch()
    return folder


def prepare(venv: pathlib.Path, torch: pathlib.Path, comfyui: pathlib.Path) -> pathlib.Path:
    """Makes the environment what the checkout needs, and gives its Python."""
    python = venv / "bin" / "python"
    site = next((venv / "lib").glob("python3*")) / "site-packages"
    theirs = next((torch / "lib").glob("python3*")) / "site-packages"
    if theirs.parent.name != site.parent.name:
        raise SystemExit(f"{torch} has {theirs.parent.name} and {venv} {site.parent.name}: remove the older one and try again")
    (site / "distorch-torch.pth").write_text(f"{theirs.resolve()}\n", encoding="utf-8")
    wanted = requirements(comfyui) + TEST_PACKAGES
    mark = venv / f".done-{hashlib.sha256(chr(10).join(wanted).encode()).hexdigest()[:16]}"
    if not mark.exists():
        print(f"installing what {comfyui}/requirements.txt asks for into {venv}", flush=True)
        pinned = next(theirs.glob("torch-*.dist-info")).stem.replace("-", "==")  # a newer torchvision would replace it
        subprocess.run([str(python), "-m", "pip", "install", "--disable-pip-version-check", "--quiet", pinned, *wanted], check=True)
        for other in venv.glob(".done-*"):  # its versions may just have been replaced
            other.unlink()
        mark.touch()
    return python
