# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the table of mutations.py applicable, without running its tests."""

import unittest

import mutations
import selection


class Table(unittest.TestCase):
    def test_each_fault_applies_and_names_a_test(self):
        for name, fault in mutations.FAULTS.items():
            with self.subTest(name):
                source = (mutations.PACK / fault.file).read_text(encoding="utf-8")
                compile(fault.apply(source), fault.file, "exec")
                loader = unittest.TestLoader()
                self.assertEqual(
                    (loader.loadTestsFromName(selection.add_folder(fault.test)).countTestCases(), loader.errors),
                    (1, []),
                )

    def test_the_short_suite_catches_each_fault(self):
        long_names = selection.list_long_names()
        for name, fault in mutations.FAULTS.items():
            (test,) = selection.flatten([unittest.TestLoader().loadTestsFromName(selection.add_folder(fault.test))])
            listed = [long_name for long_name in long_names if selection.is_named(test, long_name)]
            self.assertEqual(listed, [], f"long_tests.txt omits the test of the fault {name}: delete that line")
