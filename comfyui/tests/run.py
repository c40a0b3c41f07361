# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the node pack's tests: python comfyui/tests/run.py [--short] [--without] [NAME ...]

ComfyUI is a double here (tests/double), and so is the cluster where an answer is
wanted that a real one does not give; test_cluster.py has a real coordinator and
agents behind it: BIN/distorch of the variable DISTORCH_BIN.
"""

import gc
import os
import sys
import tempfile
import unittest

import selection

HERE = os.path.dirname(os.path.abspath(__file__))
SLOWEST_TESTS = 10  # are listed at the end


def main():
    sys.dont_write_bytecode = False  # Compiling the pack takes seconds, and many tests import it in a process.
    sys.path[:0] = [HERE, os.path.join(HERE, "double"), os.path.dirname(os.path.dirname(HERE))]  # both have a server.py
    os.environ.pop("DISTORCH_CONNECTION", None)
    os.environ["DISTORCH_TEST_RATES"] = "fixed"
    os.environ["MKL_CBWR"] = "AUTO,STRICT"  # as in the agents' workers, so that results can be compared bit for bit
    with tempfile.TemporaryDirectory() as user:
        os.environ["DISTORCH_TEST_USER"] = user
        gc.disable()  # Imports make little garbage.
        import torch

        torch.set_num_threads(1)
        found = selection.load(sys.argv[1:])
        gc.freeze()  # Full collections would otherwise visit all modules and tests.
        gc.enable()
        print(f"node pack: ComfyUI is a double; torch {torch.__version__}, Python {sys.version.split()[0]}", flush=True)
        slowest = {"durations": SLOWEST_TESTS} if sys.version_info >= (3, 12) else {}
        result = unittest.TextTestRunner(verbosity=1, warnings="error", **slowest).run(found)
        for test, why in result.skipped:
            print("skipped", test, why)
    return 0 if result.wasSuccessful() and result.testsRun and not result.skipped else 1


if __name__ == "__main__":
    sys.exit(main())
