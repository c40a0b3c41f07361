# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The order in which a guest's messages leave it while the network is slow."""

import queue
import threading
import unittest
from unittest import mock

from comfyui.workers.child import sender

TIMEOUT = 120


def make_end(job_id, failure=None):
    return {"type": "end", "id": job_id, "failure": failure}


class Order(unittest.TestCase):
    def setUp(self):
        self.written = queue.SimpleQueue()
        self.payloads = []
        self.may_continue = threading.Event()
        self.addCleanup(self.may_continue.set)
        self.sender = sender.Sender(self.write)

    def write(self, message, payload, is_control):
        self.written.put(f"{message['type']} {message['id']}")
        if payload:
            self.payloads.append(bytes(payload))
            self.may_continue.wait(TIMEOUT)

    def read(self, count):
        return [self.written.get(timeout=TIMEOUT) for _ in range(count)]

    def defer_part(self, job_id):
        self.sender.defer({"type": "part", "id": job_id}, b"pixels")

    def begin_sending(self):
        """Leaves one part of job 1 in the network, and another in the backlog."""
        self.defer_part(1)
        self.assertEqual(self.read(1), ["part 1"])
        self.defer_part(1)

    def test_a_payload_that_waits_is_copied(self):
        self.begin_sending()
        tensor = bytearray(b"frames")
        self.sender.defer({"type": "part", "id": 1}, memoryview(tensor))
        self.sender.send({"type": "part", "id": 2}, memoryview(tensor))
        tensor[:] = b"zeroed"
        self.sender.end_job(make_end(1))
        self.may_continue.set()
        self.assertEqual(self.read(5)[-1], "end 1")
        self.assertEqual(self.payloads, [b"pixels", b"frames", b"pixels", b"frames"])

    def test_the_next_job_overtakes_a_result(self):
        self.begin_sending()
        self.sender.end_job(make_end(1))
        self.sender.send({"type": "progress", "id": 2})
        self.sender.end_job(make_end(2))
        self.may_continue.set()
        self.assertEqual(self.read(5), ["computed 1", "progress 2", "end 2", "part 1", "end 1"])

    def test_a_failed_job_keeps_its_gpu_until_its_end(self):
        self.begin_sending()
        self.sender.end_job(make_end(1, {"stage": "node"}))
        self.may_continue.set()
        self.assertEqual(self.read(2), ["part 1", "end 1"])

    def test_a_job_without_a_backlog_ends_at_once(self):
        self.sender.end_job(make_end(1))
        self.assertEqual(self.written.get_nowait(), "end 1")

    def test_a_part_waits_for_an_earlier_job_and_for_space(self):
        for job_id, max_bytes in ((2, 100), (1, 6)):
            with self.subTest(job_id), mock.patch.object(sender, "MAX_BACKLOG_BYTES", max_bytes):
                self.setUp()
                self.begin_sending()
                wait = self.sender._changed.wait
                self.sender._changed.wait = lambda wait=wait: self.may_continue.set() or wait()
                self.defer_part(job_id)
                self.assertTrue(self.may_continue.is_set(), "it has not waited")
                self.assertEqual(self.read(2), ["part 1", f"part {job_id}"])


class Heartbeats(unittest.TestCase):
    def list_heartbeats(self, is_ready):
        """Returns the number of each interval that has ended with a heartbeat."""
        sent = []
        clock = mock.Mock(**{"process_time.side_effect": [1.0, 1.0, 1.06, 1.12, 1.12, OSError]})
        pipe = sender.Sender(lambda *frame: sent.append(clock.sleep.call_count))
        pipe.is_ready = is_ready
        with mock.patch.object(sender, "time", clock):
            pipe.send_heartbeats()
        return sent

    def test_a_starting_guest_sends_one_only_after_it_has_used_cpu_time(self):
        self.assertEqual(self.list_heartbeats(is_ready=False), [1, 4])

    def test_a_ready_guest_sends_one_in_each_interval(self):
        self.assertEqual(self.list_heartbeats(is_ready=True), [1, 2, 3, 4, 5])
