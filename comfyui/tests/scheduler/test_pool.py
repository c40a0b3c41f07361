# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When children start, and when they are ended or replaced."""

from prompts import node
from scripted import SWITCH_OFF, SWITCH_ON, Script, make_household

from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.gpus import Candidates
from comfyui.lookahead.core.retries import failures
from comfyui.lookahead.core.workers import lifetimes, planning, pool
from comfyui.lookahead.core.workers.job import Purpose


class Starts(Script):
    SETTINGS = SWITCH_OFF

    def test_only_a_queue_starts_a_child(self):
        self.start([])
        self.step([1])
        self.end()
        self.enqueue(self.prompts(1))  # A single prompt passes through the queue.
        self.tick()
        self.assertEqual(len(self.state.pool), 0)
        self.candidates = Candidates(spare_count=1)  # The model is still loading.
        self.start(self.prompts(1))
        self.assertEqual(len(self.state.pool), 1)

    def test_no_child_starts_without_a_spare_gpu(self):
        self.candidates = Candidates(("den",), 1.0)
        self.start(self.prompts(3))
        self.assertEqual(self.list_actions(actions.StartChild), [])

    def test_starting_child_gets_no_job(self):
        self.enqueue(self.prompts(3))
        self.begin(self.prompt(0))
        self.tick()
        self.assertEqual((len(self.state.pool), self.list_actions(actions.PrepareJob)), (1, []))

    def test_all_children_end_when_sampling_ahead_is_turned_off(self):
        self.candidates = Candidates(("den",), 1.0, dict.fromkeys(("attic", "loft", "shed"), 1.0), {}, 3, 3)
        self.start(self.prompts(8))
        self.make_ready()
        self.configure(samples_ahead=False)
        self.tick()
        self.assertEqual(sorted(action.child for action in self.list_actions(actions.StopChild)), [1, 2, 3])


class FirstChild(Script):
    SETTINGS = SWITCH_ON

    def test_it_starts_before_the_first_prompt(self):
        self.tick()
        self.make_ready()
        self.enqueue(self.prompts(2))
        self.begin(self.prompt(0))
        self.tick()
        self.assertEqual(self.job.item.id, "2")

    def test_single_prompt_shares_its_cpu_with_no_child(self):
        self.begin(self.prompt(0))
        self.step()
        self.assertEqual(len(self.state.pool), 0)

    def test_unused_one_ends_and_is_not_replaced(self):
        self.tick()
        self.make_ready()
        self.assertEqual([self.wait(pool.IDLE_SECONDS + 1), self.tick()], [planning.IDLE_SECONDS] * 2)
        self.assertEqual((len(self.state.pool), len(self.list_actions(actions.StopChild))), (0, 1))

    def test_it_outlasts_a_short_pause_of_its_gpu(self):
        self.tick()
        self.make_ready()
        self.household = make_household()
        self.assertEqual((self.tick(), len(self.state.pool)), (planning.IDLE_SECONDS, 1))
        self.wait(pool.IDLE_SECONDS + 1)
        self.assertEqual(len(self.state.pool), 0)

    def test_none_starts_without_another_gpu(self):
        self.household = make_household()
        self.assertEqual((self.tick(), len(self.state.pool)), (planning.IDLE_SECONDS, 0))

    def test_none_starts_without_comfyuis_cache(self):
        self.facts["has_cache"] = False
        self.tick()
        self.assertEqual(len(self.state.pool), 0)

    def test_it_starts_again_without_a_pack_that_hangs_or_crashes_at_its_import(self):
        self.tick()
        self.report(events.ChildImporting(self.child, "slow"))
        self.wait(pool.IMPORT_SECONDS + 1)
        self.report(events.ChildImporting(self.child, "native"))
        self.report(events.ChildExited(self.child, -11))
        self.wait(10)
        verbs = {pack: reason.split()[0] for pack, reason in self.state.plan_rules.imports.failed.items()}
        self.assertEqual((verbs, list(self.state.pool.children)), ({"slow": "hangs", "native": "crashes"}, [3]))
        self.assertEqual([action.is_warning for action in self.list_actions(actions.Log)], [True, True])


class Overload(Script):
    """A child sends no message in time, because other programs take the CPU."""

    SETTINGS = SWITCH_OFF

    def run_child(self, seconds, cpu_share):
        cpu_seconds = (self.child_status.cpu_seconds or 0.0) + cpu_share * seconds
        self.child_status = events.ChildStatus(cpu_seconds=cpu_seconds)
        self.wait(seconds)

    def begin_node(self):
        self.start(self.prompts(2))
        self.post(events.JobActive(self.job.id))
        return self.job

    def test_slowed_child_may_start_late(self):
        self.state.pool.start(self.now, "a test needs it")
        for _ in range(pool.MAX_EXTENSIONS):
            self.run_child(pool.START_SECONDS + 1, 0.1)
        self.assertEqual((list(self.state.pool.children), self.list_actions(actions.StopChild)), ([1], []))

    def test_slowed_child_keeps_its_job_for_a_limited_time(self):
        job = self.begin_node()
        for _ in range(pool.MAX_EXTENSIONS):
            self.run_child(pool.START_SECONDS + 1, 0.1)
        self.assertEqual((job.error, self.list_actions(actions.StopChild)), ("", []))
        self.run_child(pool.START_SECONDS + 1, 0.1)
        self.assertIn("hangs", job.error)

    def test_child_in_an_endless_loop_gets_no_more_time(self):
        job = self.begin_node()
        self.run_child(pool.START_SECONDS + 1, 1.0)
        self.assertIn("hangs", job.error)


class Deadlines(Script):
    SETTINGS = SWITCH_OFF

    def setUp(self):
        super().setUp()
        self.start(self.prompts(2))
        self.first_job = self.job

    def test_child_that_ignores_a_cancellation_is_replaced(self):
        self.queue.pop(0)
        self.tick()
        self.assertEqual(self.list_cancelled(), [self.first_job])
        self.report(events.JobActive(self.first_job.id))
        self.wait(pool.CANCEL_SECONDS + 1)
        self.assertEqual(list(self.state.pool.children), [2])
        self.assertTrue(self.list_actions(actions.Log)[-1].is_warning)

    def test_child_that_does_not_accept_its_job_is_replaced(self):
        self.wait(pool.ACCEPT_SECONDS + 1)
        self.assertIn("hangs", self.first_job.error)

    def test_silent_child_hangs_unless_it_waits_for_the_cluster(self):
        self.post(events.JobActive(self.first_job.id))
        self.wait(pool.START_SECONDS)
        self.child_status = events.ChildStatus(awaits_cluster=True)
        self.wait(9 * pool.START_SECONDS)
        self.assertFalse(self.first_job.is_done)
        self.child_status = events.ChildStatus()
        self.wait(pool.START_SECONDS + 1)
        self.assertIn("hangs", self.first_job.error)

    def test_idle_time_counts_from_the_end_of_the_last_job(self):
        self.child_status = events.ChildStatus(awaits_cluster=True)
        self.wait(2 * pool.IDLE_SECONDS)
        self.enqueue([])
        self.end_job()
        for seconds, count in ((lifetimes.MIN_IDLE_SECONDS, 1), (1, 0)):
            self.wait(seconds)
            self.assertEqual(len(self.state.pool), count)

    def test_crashing_child_is_restarted_with_backoff(self):
        self.report(events.ChildExited(self.child, 1))
        self.assertEqual(self.first_job.error, "the child process crashes: exit code 1")
        starts = []
        for second in range(100):
            if self.state.pool:
                starts.append(second)
                self.post(events.ChildStartFailed(self.child, failures.Failure("start", "it failed", "x" * second)))
            self.wait(1)
        self.assertEqual(starts, [0, 2, 6, 14, 30, 62])


class Loaders(Script):
    SETTINGS = SWITCH_OFF

    def test_loaders_that_crash_each_child_run_three_times(self):
        local_text = {"clip": node("CLIPLoader"), "text": node("CLIPTextEncode", clip=["clip", 0], text="b")}
        self.start([self.prompt(1, **local_text)])  # It needs a child, but has no job until its text is encoded.
        for _ in range(10):
            if self.job:
                self.post(events.ChildExited(self.child, -11))
            self.wait(100)
            self.make_ready()
        self.assertEqual((len(self.list_sent(Purpose.LOADERS)), self.child), (3, 4))
