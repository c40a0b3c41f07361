# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Work that keeps failing is named with its cause, and is not tried for ever."""

import dataclasses

from scripted import KERNEL_ERROR, SECOND_GPU, Script, make_gpu

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household, Identity
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers import pool


class Starts(Script):
    GPU = SECOND_GPU

    def fail_starts(self, stage, errors, seconds):
        self.tick()
        for error in errors:
            failure = Failure(stage, pool.START_SUMMARIES[stage], error, ("main.py:5 in start_comfyui",))
            self.report(events.ChildStartFailed(self.child, failure))
            self.wait(seconds)
        return self.list_actions(actions.StartChild)

    def test_child_that_cannot_start_is_named_and_not_started_forever(self):
        starts = self.fail_starts("gpu", [f"RuntimeError: CUDA error at {attempt}" for attempt in range(5)], 10)
        self.assertEqual([start.lowers_integrity for start in starts], [True, False])
        (failure,) = self.read_tab()["failures"]
        self.assertEqual((failure["gpus"], failure["is_stopped"]), (["attic"], True))
        self.assertRegex(self.read_readiness(), "^failed: The child process cannot open its GPU: .* CUDA error at 1")
        self.start(self.prompts(1))
        self.assertIn("cannot open its GPU", self.read_tab()["note"])

    def test_error_with_a_random_part_is_not_retried_forever(self):
        starts = self.fail_starts("start", [f"OSError: child-{letter}" for letter in "abcdefghij"], 100)
        self.assertEqual([start.lowers_integrity for start in starts], [True] * 5)


class Jobs(Script):
    def setUp(self):
        super().setUp()
        self.tick()
        self.make_ready()

    def set_attic(self, **fields):
        self.household = Household((make_gpu(**fields),))
        self.tick()

    def test_workflow_that_always_fails_gets_few_jobs(self):
        self.fail_queues(KERNEL_ERROR, 7)
        self.assertEqual(len(self.list_sent()), 5)
        reason = self.state.records.recent[-1].reason
        self.assertEqual(reason, f"attic takes no queued prompts, because {KERNEL_ERROR.text}")

    def test_only_a_fault_of_the_gpu_or_of_the_process_ends_the_readiness(self):
        for failure, is_fault in (
            (Failure("node", "node 3 failed", "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED"), True),
            (Failure("process", "its child process has crashed", "a signal has ended it"), True),
            (Failure("node", "node 3 failed", "ValueError: the size is odd"), False),
        ):
            with self.subTest(failure.error):
                self.setUp()
                self.fail_queues(failure, 1)
                self.assertEqual(self.read_readiness().startswith("failed: A job has failed on attic"), is_fault)
                listed = [(each["gpus"], each["error"]) for each in self.read_tab()["failures"]]
                self.assertEqual(listed, [(["attic"], failure.text)] if is_fault else [])
                self.assertNotIn("Attic", self.read_tab()["note"])

    def test_workflow_that_cannot_be_prepared_gets_three_attempts_until_its_gpu_is_updated(self):
        self.refusals = [{"error": "no file", "failure": Failure("prepare", "a file is missing", "OSError")}] * 9
        self.fail_queues(None, 6)
        self.assertEqual(len(self.refusals), 9 - 3)
        self.assertEqual(self.read_tab()["records"][-1]["reason"], "a file is missing")
        self.refusals = []
        self.set_attic(version="0.3")
        self.assertEqual(self.read_tab()["failures"], [])

    def test_gpu_that_each_job_loses_gets_three_jobs(self):
        lost = make_gpu(absence="it cannot be opened", lost_cause="illegal address")
        for seed in range(5):
            self.run_alone(seed)
            self.household = Household((dataclasses.replace(lost, identity=Identity("attic", "CPU", "", "0.2")),))
            self.tick()
            if self.job:
                self.end_job()
            self.set_attic(free_bytes=seed << 30)
        self.assertEqual(len(self.list_sent()), 3)
        self.assertEqual(self.read_readiness(), "failed: attic cannot use its GPU.")

    def test_workflow_that_begins_to_fail_on_a_warm_gpu_gets_few_more_jobs(self):
        self.warm_up()
        self.assertEqual(self.read_tab()["warm_pcs"], ["attic"])
        self.fail_queues(KERNEL_ERROR, 7)
        self.assertEqual(len(self.list_sent()), 1 + 5)

    def test_silent_child_is_not_described_as_a_copy(self):
        self.run_alone()
        self.report(events.JobActive(self.job.id))
        for count in range(20):
            self.child_status = events.ChildStatus(guest_messages=count)
            self.post(events.JobActive(self.job.id))
            self.wait(5)
        self.assertIn("attic is copying", self.read_tab()["note"])
        for _ in range(12):
            self.wait(5)
        self.assertIn("child process hangs", self.read_tab()["note"])

    def test_outage_is_always_retried(self):
        self.fail_queues(dataclasses.replace(KERNEL_ERROR, stage="connection"), 5)
        self.assertEqual((len(self.list_sent()), self.read_tab()["failures"]), (5, []))
