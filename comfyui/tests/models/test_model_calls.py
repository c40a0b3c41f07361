# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The scope of a scheduler. test_deferred_windows.py tests both kinds of ModelCall."""

import concurrent.futures
import unittest

from comfyui.split_model.forwards import model_calls

MODEL, OTHER_MODEL, SCHEDULER = object(), object(), object()


class Scheduling(unittest.TestCase):
    def test_applies_to_one_model(self):
        with model_calls.scheduling(MODEL, SCHEDULER):
            self.assertIs(model_calls.find_scheduler(MODEL), SCHEDULER)
            self.assertIsNone(model_calls.find_scheduler(OTHER_MODEL))
        self.assertIsNone(model_calls.find_scheduler(MODEL))

    def test_only_initialized_threads_inherit_it(self):
        with model_calls.scheduling(MODEL, SCHEDULER):
            for initializer, want in ((None, None), (model_calls.make_thread_initializer(), SCHEDULER)):
                with concurrent.futures.ThreadPoolExecutor(1, initializer=initializer) as threads:
                    self.assertIs(threads.submit(model_calls.find_scheduler, MODEL).result(), want)
