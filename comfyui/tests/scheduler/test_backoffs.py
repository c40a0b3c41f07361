# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Failed work is tried again by itself, and at once after Try again."""

from scripted import KERNEL_ERROR, Script, make_household

from comfyui.scheduler import events
from comfyui.scheduler.retries import backoffs
from comfyui.scheduler.retries.backoffs import Attempt, Scope
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers.job import Purpose
from scheduler.test_direct_jobs import SecondGPU

KILLED = Failure("process", "the process with ComfyUI's code has ended there", "exit code -1")


class TryAgain(Script):
    def test_it_clears_every_kind_of_backoff(self):
        scopes = [Scope(attempt, "attic", "work") for attempt in Attempt]
        for scope in scopes * 3:
            self.state.backoffs.count(scope, "it has failed")
        self.assertTrue(all(map(self.state.backoffs.is_suspended, scopes)))
        self.post(events.RetryRequested())
        self.assertFalse(any(map(self.state.backoffs.find_cause, scopes)))

    def test_a_workflow_that_has_missed_gets_jobs_after_it_or_after_a_while(self):
        for resume in (lambda: self.report(events.RetryRequested()), lambda: self.wait(61)):
            self.setUp()
            self.warm_up()
            for seed in (10, 20):
                self.start(self.prompts(1, seed))
                self.step(there=True)
                self.end_job()
                self.assertIsNotNone(self.begin_next())
                self.post(events.JobAbandoned(is_wrong=True))
                self.end()
            self.start(self.prompts(3))
            self.assertIsNone(self.job)
            resume()
            self.assertIsNotNone(self.job)


class Workflows(Script):
    def read_backoff(self):
        return round(self.state.backoffs.wait_seconds(backoffs.identify_direct(self.state.latest.plan, "attic")) / 60)

    def test_a_workflow_that_always_fails_gets_one_job_after_each_longer_backoff(self):
        self.tick()
        self.make_ready()
        for count, minutes in enumerate((1, 2, 4), start=1):
            self.fail_queues(KERNEL_ERROR, 1)
            self.assertEqual((len(self.list_sent()), self.read_backoff()), (count, minutes))

    def test_the_backoff_after_a_miss_grows_although_each_job_finishes(self):
        self.warm_up()
        for minutes in (1, 2, 4):
            self.start(self.prompts(1, 10 * minutes))
            self.step(there=True)
            self.end_job()
            self.assertIsNotNone(self.begin_next())
            self.post(events.CallMissed("a node without a key"))
            self.post(events.JobAbandoned(is_wrong=False))
            self.end()
            self.assertEqual(self.read_backoff(), minutes)
            self.now += 60 * minutes


class Guests(Script):
    def test_crashes_between_finished_jobs_begin_no_backoff(self):
        self.start(self.prompts(20))
        for _ in range(4):
            self.end_job(KILLED)
            self.assertIn("will try attic again", self.read_tab()["note"])
            self.step(there=True)
            self.end_job()
        self.assertEqual({job.is_guest for job in self.list_sent()}, {True})

    def test_a_failed_start_of_the_child_for_its_data_repeats_the_readiness_job_once(self):
        self.tick()
        self.make_ready()
        self.state.pool.start_process(self.now, child := self.state.pool.find_own("attic"), "a test needs it")
        self.report(events.ChildExited(child.id, -11))
        self.wait(10)
        self.assertEqual(len(self.list_sent(Purpose.CHECK)), 2)

    def test_ten_gpus_take_work(self):
        self.household = make_household(*(f"pc{number}" for number in range(10)))
        self.start(self.prompts(20))
        for _ in range(10):
            self.make_ready()
        self.assertEqual({job.gpu for job in self.list_sent()}, set(self.household.others))


class DirectChildren(SecondGPU):
    def test_a_child_that_crashes_at_every_start_is_started_less_and_less_often(self):
        minutes = []
        for minute in range(60):
            self.wait(60)
            for child in self.state.pool.list_direct():
                minutes.append(minute)
                self.post(events.ChildExited(child.id, -11))
        self.assertEqual(minutes, [0, 1, 2, 3, 5, 9, 17, 33])
