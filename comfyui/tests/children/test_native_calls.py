# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The cost of finding the paths that a native call may use, and the loss of a thread's hook."""

import concurrent.futures
import os
import sys
import types
import unittest
from unittest import mock

from comfyui.workers.child import native_calls

NAME_COUNT = 300


class Inspection(unittest.TestCase):
    def test_its_work_is_linear_in_the_names_of_the_caller(self):
        unused = ", ".join(f"config.name{number}" for number in range(NAME_COUNT))
        names = {"sys": sys, "config": types.SimpleNamespace(name7="a.png", other="b.png")}
        names["table"] = {**dict.fromkeys(map(str, range(100 * NAME_COUNT)), "c.png"), "name8": "d.png"}
        exec(f"def run(is_off):\n return sys._getframe() if is_off else (table, {unused})", names)
        with mock.patch.object(native_calls, "_decode", wraps=native_calls._decode) as decode:
            texts = native_calls.NativeCalls(mock.Mock())._list_texts(names["run"](True))
        self.assertEqual({text for text in texts if text.endswith(".png")}, {"a.png", "d.png"})
        self.assertLess(decode.call_count, 10 * NAME_COUNT)


class WithProfiler(unittest.TestCase):
    def test_a_thread_keeps_its_hook_after_a_denial(self):
        listener = mock.Mock(**{"note_status.side_effect": PermissionError})
        calls = native_calls.NativeCalls(listener)
        calls._monitoring = None
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            for name in (os.curdir, os.pardir):
                with calls.watching():
                    pool.submit(lambda path: os.stat(path), name).result()
                self.assertEqual(listener.note_status.call_args.args[1], os.path.abspath(name))
