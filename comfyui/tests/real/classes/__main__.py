# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares every model class of ComfyUI's loaders on a cluster with a local run, bit for bit.

Run it with the Python of the ComfyUI under test. Each class needs a case, or a reason in left_out.json.
"""

import argparse
import importlib
import os
import pathlib
import signal
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent


def parse_arguments():
    p = argparse.ArgumentParser(description=__doc__)
    p.add_argument("--comfyui", type=pathlib.Path, required=True, help="a checkout of ComfyUI; it is only read")
    p.add_argument("--distorch", type=pathlib.Path, help="the binary; without it, the cases run only locally")
    p.add_argument("--keep", type=pathlib.Path, help="a new folder for state and logs (default: a temporary one)")
    p.add_argument("--no-kill", action="store_true", help="skip the runs in which an agent is killed")
    p.add_argument("--verbose", action="store_true", help="print tracebacks")
    p.add_argument("only", nargs="*", help="regular expressions that select cases, such as diffusion/WAN")
    return p.parse_args()


def main() -> int:
    a = parse_arguments()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is stopped
    os.environ.update(OMP_NUM_THREADS="1", MKL_CBWR="AUTO,STRICT", MKL_DYNAMIC="FALSE")  # as the agents compute
    with tempfile.TemporaryDirectory(prefix="distorch-test-classes-") as temporary:
        folder = (a.keep or pathlib.Path(temporary)).resolve()
        (folder / "custom_nodes").mkdir(parents=True)
        # ComfyUI comes first, because the other tests have modules named nodes and server.
        sys.path[:0] = [str(a.comfyui.resolve())]
        sys.path += [str(HERE.parent), str(HERE.parents[3])]
        sys.argv[1:] = ["--cpu", "--use-pytorch-cross-attention", "--fp32-text-enc", "--base-directory", str(folder)]
        importlib.import_module("comfy.options").enable_args_parsing()
        modules = [importlib.import_module(path.stem) for path in sorted(HERE.glob("*_cases.py"))]
        return importlib.import_module("harness").run_all(modules, a, folder)


if __name__ == "__main__":
    sys.exit(main())
