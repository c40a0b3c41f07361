# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Selects the tests of a run."""

import pathlib
import unittest

LONG_TESTS = pathlib.Path(__file__).with_name("long_tests.txt")


def flatten(suite):
    for test in suite:
        yield from flatten(test) if isinstance(test, unittest.TestSuite) else [test]


def add_folder(name):
    """Returns the full name of a module, class or method whose name may lack the folder, such as test_pool.Starts."""
    files = list(LONG_TESTS.parent.glob(f"*/{name.partition('.')[0]}.py")) if name.startswith("test_") else []
    return f"{files[0].parent.name}.{name}" if len(files) == 1 else name


def load(arguments):
    """Returns the named tests, those of one folder, or all. --short omits the tests of long_tests.txt."""
    loader = unittest.TestLoader()
    if len(arguments) == 1 and (LONG_TESTS.parent / arguments[0] / "__init__.py").is_file():
        return loader.discover(str(LONG_TESTS.parent / arguments[0]), top_level_dir=str(LONG_TESTS.parent))
    if arguments and arguments != ["--short"]:
        return loader.loadTestsFromNames(map(add_folder, arguments))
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
