# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Selects the tests of a run."""

import pathlib
import unittest

LONG_TESTS = pathlib.Path(__file__).with_name("long_tests.txt")


def flatten(suite):
    for test in suite:
        yield from flatten(test) if isinstance(test, unittest.TestSuite) else [test]


def load(arguments):
    """Returns the named tests, or all. --short omits the modules, classes and methods of long_tests.txt."""
    loader = unittest.TestLoader()
    if arguments and arguments != ["--short"]:
        return loader.loadTestsFromNames(arguments)
    suite = loader.discover(str(LONG_TESTS.parent))
    if not arguments or loader.errors:
        return suite
    tests = list(flatten(suite))
    for name in LONG_TESTS.read_text(encoding="utf-8").splitlines():
        if name and not name.startswith("#"):
            others = [test for test in tests if not f"{test.id()}.".startswith(f"{name}.")]
            if len(others) == len(tests):
                raise SystemExit(f"{LONG_TESTS} lists {name}, which matches no test: correct or delete the line")
            tests = others
    print(f"{suite.countTestCases() - len(tests)} long tests do not run. make test-pack runs them too.")
    return unittest.TestSuite(tests)
