# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Work that keeps failing is named with its cause, and is not tried for ever."""

import dataclasses

from scripted import KERNEL_ERROR, WITH_AGENTS, Script, make_gpu

from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.gpus import Household, Identity
from comfyui.lookahead.core.retries.failures import Failure
from comfyui.lookahead.core.workers import pool

MIB = 1 << 20


class Starts(Script):
    SETTINGS = WITH_AGENTS

    def fail_starts(self, stage, errors):
        self.tick()
        for error in errors:
            failure = Failure(stage, pool.START_SUMMARIES[stage], error, ("main.py:5 in start_comfyui",))
            self.report(events.ChildStartFailed(self.child, failure))
            self.wait(100)
        return self.list_actions(actions.StartChild)

    def test_child_that_cannot_start_is_named_and_not_started_forever(self):
        starts = self.fail_starts("gpu", [f"RuntimeError: CUDA error at {attempt}" for attempt in range(10)])
        self.assertEqual([start.lowers_integrity for start in starts], [True, False, False])
        (failure,) = self.read_tab()["failures"]
        self.assertEqual(failure["error"], "RuntimeError: CUDA error at 2")
        self.assertEqual(failure["frames"], ["main.py:5 in start_comfyui"])
        self.assertEqual(self.read_readiness(), "failed: The child process cannot open this PC's GPU.")
        self.start(self.prompts(1))
        self.assertIn("cannot open this PC's GPU", self.read_tab()["note"])
        self.assertFalse(any(action.wanted for action in self.list_actions(actions.FollowCopies)))

    def test_error_with_a_random_part_is_not_retried_forever(self):
        starts = self.fail_starts("start", [f"OSError: child-{letter}" for letter in "abcdefghij"])
        self.assertEqual([start.lowers_integrity for start in starts], [True] * 6)


class Jobs(Script):
    SETTINGS = WITH_AGENTS

    def setUp(self):
        super().setUp()
        self.tick()
        self.make_ready()

    def set_attic(self, **fields):
        self.household = Household((make_gpu(**fields),))
        self.tick()

    def test_workflow_that_always_fails_gets_three_jobs(self):
        self.fail_queues(KERNEL_ERROR, 6)
        self.assertEqual(len(self.list_sent()), 3)
        self.assertEqual(self.read_readiness(), "failed: attic failed while computing.")
        self.assertEqual(self.read_tab()["records"][-1]["reason"], "attic failed while computing")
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

    def test_workflow_that_begins_to_fail_on_a_warm_gpu_gets_three_more_jobs(self):
        self.warm_up()
        self.assertEqual(self.read_tab()["warm_pcs"], ["attic"])
        self.fail_queues(KERNEL_ERROR, 6)
        self.assertEqual(len(self.list_sent()), 1 + 3)

    def test_silent_child_is_not_described_as_a_copy(self):
        self.run_alone()
        self.report(events.JobActive(self.job.id))
        self.child_status = events.ChildStatus(awaits_cluster=True, cpu_seconds=1.0)
        for _ in range(20):
            self.wait(5)
        self.assertIn("attic is copying", self.read_tab()["note"])
        self.child_status = events.ChildStatus(cpu_seconds=1.0)
        for _ in range(12):
            self.wait(5)
        self.assertIn("child process hangs", self.read_tab()["note"])

    def test_outage_is_always_retried(self):
        self.fail_queues(dataclasses.replace(KERNEL_ERROR, stage="connection"), 5)
        self.assertEqual((len(self.list_sent()), self.read_tab()["failures"]), (5, []))

    def test_full_gpu_is_retried_when_it_has_more_memory(self):
        self.fail_queues(Failure("plan", "the model does not fit on attic", ""), 3)
        for free_bytes, count in ((100 * MIB, 1), (200 * MIB, 1), (4000 * MIB, 0)):
            self.set_attic(free_bytes=free_bytes)
            self.assertEqual(len(self.read_tab()["failures"]), count)

    def test_failed_load_is_retried_when_other_programs_have_freed_the_gpu(self):
        failure = Failure("load", "attic could not load the model", "other programs hold 12.0 GB of this GPU")
        self.set_attic(is_full=True)
        self.fail_queues(failure, 4)
        self.assertEqual(len(self.list_sent()), 3)
        self.set_attic(is_full=False)
        self.assertEqual(self.read_tab()["failures"], [])
        self.assertEqual(len(self.list_sent()), 4)
        self.end_job(failure)
        self.fail_queues(failure, 4)
        self.assertEqual(len(self.list_sent()), 6)
