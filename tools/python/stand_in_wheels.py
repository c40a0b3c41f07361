# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

"""Fills a folder from which the setup page installs PyTorch in seconds, without a network.

Usage: stand_in_wheels.py FOLDER SITE_PACKAGES [REQUIREMENTS]

The folder gets the real, pinned uv from PyPI. The other wheels only add SITE_PACKAGES to Python's path.
Run distorch with UV_OFFLINE=1, UV_FIND_LINKS=FOLDER, and UV_PYTHON set to the Python of SITE_PACKAGES.
REQUIREMENTS is ComfyUI's requirements.txt. Its further packages get wheels that add the running Python's packages.
"""

import importlib.metadata
import re
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def write_wheel(folder: Path, name: str, version: str, site_packages: str) -> None:
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.pth": site_packages + "\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, content in files.items():
            wheel.writestr(path, content)


def write_comfyui_wheels(folder: Path, requirements: Path) -> None:
    """A package that is not installed gets the version in its requirement, or 1."""
    for name, bound in re.findall(r"(?m)^([\w-]+)(?:[=>~]=([\d.]+))?", requirements.read_text(encoding="utf-8")):
        stem = name.replace("-", "_").lower()
        if not any(folder.glob(f"{stem}-*.whl")):
            version = next((each.version for each in importlib.metadata.distributions(name=name)), bound or "1")
            write_wheel(folder, stem, version, sysconfig.get_path("purelib"))


def main(folder: str, site_packages: str, comfyui_requirements: str = "") -> None:
    pins = (ROOT / "cmd/internal/setup/pytorch/pins.go").read_text(encoding="utf-8")
    (uv_version,) = re.findall(r'uvVersion += "(.+)"', pins)
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", folder, f"uv=={uv_version}"]
    subprocess.run(download, check=True)
    for requirement in (ROOT / "tools/python/requirements.txt").read_text(encoding="utf-8").split():
        name, version = requirement.split("==")
        write_wheel(Path(folder), name.replace("-", "_"), version, site_packages)
    if comfyui_requirements:
        write_comfyui_wheels(Path(folder), Path(comfyui_requirements))


if __name__ == "__main__":
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    main(*sys.argv[1:])
