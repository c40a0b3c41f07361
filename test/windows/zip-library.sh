#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# zip-library.sh DIR moves the standard library of install-python.sh's Python into an archive, as in a portable ComfyUI.
# The archive has only compiled files, whose code has paths relative to the archive.
set -eu
dir=$1
work=$dir/zipping

rm -rf "$work"
micromamba create --yes --override-channels --channel conda-forge --prefix "$work" python=3.14.6 >/dev/null # for its bytecode
"$work/bin/python" - "$dir/Lib" "$work/python314.zip" <<'PYTHON'
import pathlib, py_compile, sys, zipfile

library, path = pathlib.Path(sys.argv[1]), sys.argv[2]
with zipfile.ZipFile(path, "w") as archive:
    for package in sys.stdlib_module_names - {"idlelib", "tkinter", "turtledemo"}:
        for file in [*library.glob(f"{package}.py"), *library.glob(f"{package}/**/*.py")]:
            name = file.relative_to(library).as_posix()
            archive.write(py_compile.compile(str(file), f"{path}.pyc", name.replace("/", "\\"), doraise=True), f"{name}c")
PYTHON

printf '%s\n' ../ComfyUI python314.zip . 'import site' >"$dir/python314._pth" # The module site adds Lib/site-packages.
mv "$work/python314.zip" "$dir"
rm -r "$work"
