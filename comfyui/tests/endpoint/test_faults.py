# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack tells a PC's own failure from an outage, and does not repeat it."""

import unittest
from unittest import mock

from case import Connected

from comfyui import errors
from comfyui.cluster import client
from comfyui.cluster.endpoint import faults, outage
from comfyui.cluster.endpoint.faults import is_outage
from comfyui.errors import ClusterError, Unreachable
from comfyui.executor.driver import copies

KERNEL_ERROR = {"stage": "compute", "node": "attic", "cause": "NotImplementedError: no kernel", "final": True}


def describe(error):
    fault = faults.describe_fault(error)
    return fault.stage, fault.summary, fault.detail


class Descriptions(unittest.TestCase):
    def test_a_reported_fault_is_no_outage(self):
        for stage in ("copy", "load", "compute", "memory", "device", "plan", "of a newer coordinator"):
            error = ClusterError(
                "other words", "unavailable", {"fault": {"stage": stage, "node": "attic", "cause": "boom"}}
            )
            fault = faults.describe_fault(error)
            self.assertEqual(
                (fault.stage, fault.node, fault.detail, fault.code), (stage, "attic", "boom", "unavailable")
            )
            self.assertIn("attic", fault.summary)
            self.assertFalse(is_outage(error), stage)

    def test_outages(self):
        lost = "deployment d: stage 0 on node attic (blocks 0-3): is gone: EOF"
        for error in (
            Unreachable("x", "unavailable"),
            ClusterError(lost, "unavailable"),
            ClusterError("x", "deadline"),
            ClusterError("x", "paused"),
        ):
            self.assertTrue(is_outage(error), error)
        self.assertFalse(is_outage(ClusterError("x", "bad_request")))

    def test_other_exceptions_have_no_fault(self):
        self.assertIsNone(faults.find_fault(RuntimeError("CUDA error")))

    def test_a_fault_precedes_an_address_that_does_not_answer(self):
        answered = ClusterError("not ready", "unavailable", {"fault": KERNEL_ERROR})
        error = client._unreachable([(("a", 1), TimeoutError()), (("b", 1), answered)], "a file")
        self.assertFalse(is_outage(error))


class Retries(Connected):
    def fail_forwards(self, fault, times):
        attempts = []

        def answer(handler, _):
            attempts.append(None)
            handler.fail(503, "unavailable", "other words", {"fault": fault})
            return len(attempts) == times

        self.server.fault = answer
        self.enterContext(mock.patch.object(client, "AGAIN_SECONDS", 0))
        return attempts

    def test_a_kernel_error_is_not_repeated(self):
        attempts = self.fail_forwards(KERNEL_ERROR, 2)
        with self.assertRaises(RuntimeError) as raised:
            self.sample(self.load())
        self.assertEqual((len(attempts), faults.find_fault(raised.exception).detail), (1, KERNEL_ERROR["cause"]))
        self.assertFalse(outage.may_lack_pc(getattr(raised.exception, errors.ORIGINAL)))

    def test_a_crashed_worker_is_awaited(self):
        attempts = self.fail_forwards({**KERNEL_ERROR, "stage": "device", "final": False}, 2)
        self.sample(self.load())
        self.assertEqual(len(attempts), 2)


class Copies(unittest.TestCase):
    def test_progress(self):
        for answer, want in (
            ({"total_bytes": 0}, ""),
            ({"copied_bytes": 0}, "attic is copying the models: 0 %"),
            ({"seconds_left": 24.2}, "attic is copying the models: 43 %, about 25 s left"),
            ({"seconds_left": 130, "error": "of another file"}, "attic is copying the models: 43 %, about 2 min left"),
            ({"error": "no space"}, "attic could not copy the model: no space"),
        ):
            own = mock.Mock(
                **{"get.return_value": {"total_bytes": 1000, "copied_bytes": 439, "seconds_left": 0, **answer}}
            )
            copy = copies.read_progress(own, "attic")
            self.assertEqual(copy.describe() if copy else "", want)
        self.assertIsNone(
            copies.read_progress(mock.Mock(**{"get.side_effect": ClusterError("x", "not_found")}), "attic")
        )
