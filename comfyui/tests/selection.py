# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Selects the tests of a run."""

import argparse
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


def is_folder(name):
    return (LONG_TESTS.parent / name / "__init__.py").is_file()


def is_in_folders(test, folders):
    """A test belongs to its own folder, and to the one that its class may name."""
    return test.id().partition(".")[0] in folders or getattr(test, "ALSO_IN_FOLDER", None) in folders


def is_named(test, name):
    return f"{test.id()}.".startswith(f"{name}.")


def list_long_names():
    return [name for name in LONG_TESTS.read_text(encoding="utf-8").splitlines() if name and not name.startswith("#")]


def omit_long_tests(tests):
    for name in list_long_names():
        others = [test for test in tests if not is_named(test, name)]
        if len(others) == len(tests):
            raise SystemExit(f"{LONG_TESTS} lists {name}, which matches no test: correct or delete the line")
        tests = others
    return tests


def load(arguments):
    """Returns the tests that a command line selects."""
    parser = argparse.ArgumentParser(prog="run.py")
    parser.add_argument("--short", action="store_true", help="omit the tests of long_tests.txt")
    parser.add_argument("--without", action="store_true", help="run all tests except those of the named folders")
    parser.add_argument("names", nargs="*", help="either folders, or modules, classes and methods")
    options = parser.parse_args(arguments)
    loader = unittest.TestLoader()
    if others := [name for name in options.names if not is_folder(name)]:
        if options.short or options.without:
            parser.error(f"{others[0]} is not a folder of tests, which --short and --without need")
        return loader.loadTestsFromNames(map(add_folder, options.names))
    suite = loader.discover(str(LONG_TESTS.parent))
    if loader.errors:
        raise SystemExit("\n".join(loader.errors))
    tests = list(flatten(suite))
    if options.short:
        tests = omit_long_tests(tests)
        print("The tests in long_tests.txt do not run. make test-pack runs them too.")
    if options.names:
        tests = [test for test in tests if is_in_folders(test, options.names) != options.without]
    return unittest.TestSuite(tests)
