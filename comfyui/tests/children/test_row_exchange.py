# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The queue of messages between ComfyUI's execution thread and a partner's child."""

import unittest

from comfyui.workers.job_data.row_exchange import RowExchange


class Queue(unittest.TestCase):
    def setUp(self):
        self.exchange = RowExchange()
        self.sent = []

    def answer(self, *bodies):
        for body in bodies:
            self.exchange.receive({"call": 1}, body, lambda _, reply: self.sent.append(reply))

    def test_a_late_child_gets_only_the_latest_sampling_and_its_stale_answer_is_dropped(self):
        self.answer(b"request")
        for body in (b"face 1", b"face 2", b"face 3"):
            self.exchange.send(body)
        self.answer(b"greeting 1")
        self.assertIsNone(self.exchange.await_answer(0))
        self.answer(b"greeting 3")
        self.assertEqual(self.sent, [b"face 1", b"face 3"])
        self.assertEqual((self.exchange.await_answer(0), self.exchange.count), (b"greeting 3", 1))

    def test_each_trial_follows_its_sampling_and_collects_its_own_verdict(self):
        first = []
        second = []
        messages = {b"face 1": None, b"trial 1": first.append, b"face 2": None, b"trial 2": second.append}
        for body, collect in messages.items():
            self.exchange.send(body, collect)
        predicted = self.exchange.predict_count()
        self.answer(b"request", b"greeting 1", b"verdict 1", b"greeting 2", b"verdict 2")
        self.assertEqual((self.sent, first, second), (list(messages), [b"verdict 1"], [b"verdict 2"]))
        self.assertEqual((self.exchange.count, self.exchange.predict_count()), (predicted, 0))
        self.assertEqual(self.exchange.count_unsent_bytes(), 0)
