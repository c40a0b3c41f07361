#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# install-python.sh DIR REQUIREMENTS installs Windows' CPython from conda-forge into DIR, with packages from PyPI.
# REQUIREMENTS has one package per line. The result is isolated by a ._pth file, like a portable ComfyUI's Python.
set -eu
dir=$1
requirements=$2

command -v micromamba >/dev/null || { echo "cannot install Windows' Python: put micromamba on the PATH" >&2; exit 2; }
work=$dir/downloads
create() { micromamba create --yes --override-channels --channel conda-forge "$@" >/dev/null; } # --quiet would hide errors
create --prefix "$work/python" --platform win-64 --no-pyc python=3.14.6 ucrt=10.0.26100.0 vc14_runtime=14.51.36247
create --prefix "$work/uv" uv=0.12.21 # pip would resolve the dependencies for Linux

cp -R "$work/python/python.exe" "$work/python/Lib" "$work"/python/*.dll "$work"/python/DLLs/*.pyd "$dir"
cp "$work"/python/Library/bin/*.dll "$dir"
rm -f "$dir"/api-ms-*.dll # Wine resolves these names itself
printf '%s\n' ../ComfyUI Lib . 'import site' >"$dir/python314._pth"

echo "$requirements" | "$work/uv/bin/uv" pip install --quiet --system-certs --cache-dir "$WINE_DIR/uv-cache" --python python3 \
	--python-platform x86_64-pc-windows-msvc --python-version 3.14 --only-binary :all: --target "$dir/Lib/site-packages" -r -
rm -r "$work"
