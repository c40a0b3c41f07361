# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When children start, and when they are ended or replaced."""

import math

from prompts import node, prompt, sampler
from scripted import SECOND_GPU, Script, make_gpu, make_household

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.retries import failures, stalls
from comfyui.scheduler.workers import lifetimes, planning, pool
from comfyui.scheduler.workers.pool import Awaited
from comfyui.workers.planning.plans import Entry

START_SECONDS = stalls.LIMITS[Awaited.READINESS]
PROGRESS_SECONDS = stalls.LIMITS[Awaited.PROGRESS]


class Starts(Script):
    GPU = SECOND_GPU

    def test_a_queue_with_distorchs_loaders_starts_no_child(self):
        self.enqueue([prompt(sampler=sampler(seed=seed)) for seed in (1, 2, 3)])
        self.begin(prompt())
        self.step()
        self.assertEqual((len(self.state.pool), self.list_actions(actions.PrepareJob)), (0, []))

    def test_starting_child_gets_no_job(self):
        self.enqueue(self.prompts(3))
        self.begin(self.prompt(0))
        self.tick()
        self.assertEqual((len(self.state.pool), self.list_actions(actions.PrepareJob)), (1, []))

    def test_all_children_end_when_sampling_ahead_is_turned_off(self):
        self.household = Household(tuple(make_gpu(name, is_local=True, uuid=name) for name in "abc"))
        self.start(self.prompts(8))
        self.make_ready()
        self.configure(samples_ahead=False)
        self.tick()
        self.assertEqual(sorted(action.child for action in self.list_actions(actions.StopChild)), [1, 2, 3])


class FirstChild(Script):
    GPU = SECOND_GPU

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

    def test_a_guests_child_outlasts_a_short_pause_of_its_gpu(self):
        self.household = make_household("attic")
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
        self.stay_awake(stalls.LIMITS[Awaited.IMPORT] + 1)
        self.report(events.ChildImporting(self.child, "native"))
        self.report(events.ChildExited(self.child, -11))
        self.wait(10)
        verbs = {pack: reason.split()[0] for pack, reason in self.state.plan_rules.imports.failed.items()}
        self.assertEqual((verbs, list(self.state.pool.children)), ({"slow": "hangs", "native": "crashes"}, [3]))
        self.assertEqual([action.is_warning for action in self.list_actions(actions.Log)], [True, True])

    def test_try_again_imports_such_a_pack_again_in_a_new_child(self):
        self.tick()
        self.report(events.ChildImporting(self.child, "native"))
        self.report(events.ChildExited(self.child, -11))
        self.make_ready()
        self.assertIn("native crashes", self.read_tab()["packs"]["failed"][0])
        self.report(events.RetryRequested())
        self.assertEqual((self.state.plan_rules.imports.failed, list(self.state.pool.children)), ({}, [3]))

    def test_try_again_restores_the_low_integrity_level(self):
        self.tick()
        for _ in range(3):
            self.report(events.ChildExited(self.child, -11))
        self.report(events.RetryRequested())
        self.assertEqual(
            [start.lowers_integrity for start in self.list_actions(actions.StartChild)], [True, False, False, True]
        )


class Overload(Script):
    """A child sends no message in time, because other programs take the CPU."""

    GPU = SECOND_GPU

    def run_child(self, seconds, cpu_share):
        count = math.ceil(seconds / stalls.MAX_READING_SECONDS)
        for _ in range(count):
            cpu_seconds = (self.child_status.cpu_seconds or 0.0) + cpu_share * seconds / count
            self.child_status = events.ChildStatus(cpu_seconds=cpu_seconds)
            self.wait(seconds / count)

    def begin_node(self):
        self.start(self.prompts(2))
        self.post(events.JobActive(self.job.id))
        return self.job

    def test_slowed_child_may_start_late(self):
        self.tick()
        for _ in range(stalls.MAX_EXTENSIONS):
            self.run_child(START_SECONDS + 1, 0.1)
        self.assertEqual((list(self.state.pool.children), self.list_actions(actions.StopChild)), ([1], []))

    def test_slowed_child_keeps_its_job_for_a_limited_time(self):
        job = self.begin_node()
        for _ in range(stalls.MAX_EXTENSIONS):
            self.run_child(PROGRESS_SECONDS + 1, 0.1)
        self.assertEqual((job.error, self.list_actions(actions.StopChild)), ("", []))
        self.run_child(PROGRESS_SECONDS + 1, 0.1)
        self.assertIn("hangs", job.error)

    def test_child_in_an_endless_loop_gets_no_more_time(self):
        job = self.begin_node()
        self.run_child(PROGRESS_SECONDS + 1, 1.0)
        self.assertIn("hangs", job.error)


class Deadlines(Script):
    GPU = SECOND_GPU

    def setUp(self):
        super().setUp()
        self.warm_up()
        self.start(self.prompts(2))
        self.first_job = self.job

    def test_child_that_ignores_a_cancellation_is_replaced(self):
        self.queue.pop(0)
        self.tick()
        self.assertEqual(self.list_cancelled(), [self.first_job])
        self.report(events.JobActive(self.first_job.id))
        self.stay_awake(PROGRESS_SECONDS + 1)  # It may be compiling.
        self.assertEqual(list(self.state.pool.children), [2])
        self.assertIn("hangs", self.read_tab()["note"])

    def test_child_that_does_not_accept_its_job_is_replaced(self):
        self.stay_awake(stalls.LIMITS[Awaited.ACCEPTANCE] + 1)
        self.assertIn("hangs", self.first_job.error)

    def test_silent_child_hangs(self):
        self.post(events.JobActive(self.first_job.id))
        self.stay_awake(PROGRESS_SECONDS)
        self.assertFalse(self.first_job.is_done)
        self.stay_awake(1)
        self.assertIn("hangs", self.first_job.error)

    def test_idle_time_counts_from_the_end_of_the_last_job(self):
        self.configure(route="here")
        self.now += 2 * pool.IDLE_SECONDS
        self.enqueue([])
        self.end_job()
        for seconds, count in ((lifetimes.MIN_IDLE_SECONDS, 1), (1, 0)):
            self.wait(seconds)
            self.assertEqual(len(self.state.pool), count)

    def test_a_guests_child_that_cannot_start_is_tried_six_times(self):
        super().setUp()
        self.household = make_household("loft")
        text = node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])
        self.guess = Entry(math.inf, "", self.prompt(1, words=node("OtherText", text="a"), text=text), {}, ["save"])
        self.tick()
        starts = []
        for second in range(100):
            if not (child := self.state.pool.find_own("loft")).is_ready:
                starts.append(second)
                self.post(events.ChildStartFailed(child.id, failures.Failure("start", "it failed", "x" * second)))
            self.wait(1)
        self.assertEqual(len(starts), 6)
