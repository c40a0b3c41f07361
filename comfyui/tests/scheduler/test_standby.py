# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for a queue that follows single images on all GPUs."""

import dataclasses

from scripted import NO_RAM

from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.retries import failures
from comfyui.lookahead.core.timing.estimates import TOGETHER, Estimate
from comfyui.lookahead.core.timing.forecast import HERE
from comfyui.lookahead.core.workers import pool, standby
from scheduler import test_routes
from scheduler.test_routes import ATTIC, estimate

MEMORY = 12 << 30
SHARED_FREE = 0  # The shared models fill the GPU.
FIELDS = {"uuid": "second", "direct_obstacle": "", "is_local": True, "memory_bytes": MEMORY, "free_bytes": MEMORY}


class AfterSharing(test_routes.Routes):
    """The second GPU has the name attic, and has passed the readiness job."""

    def setUp(self):
        super().setUp()
        self.estimates = estimate(Estimate(8, load_seconds=3), Estimate(8, load_seconds=3), 5.6)
        self.seconds[TOGETHER] = 5.6
        self.restore_local_time()

    def change_gpu(self, **fields):
        self.household = dataclasses.replace(self.household, gpus=(dataclasses.replace(self.household.gpus[0], **fields),))

    def set_free(self, free_bytes):
        self.change_gpu(free_bytes=free_bytes)

    def share_image(self):
        self.assertEqual(self.reach_turn().place, TOGETHER)
        self.set_free(SHARED_FREE)
        self.tick()
        self.finish()
        self.tick()

    def begin_queue(self):
        self.enqueue(self.prompts(7))
        place = self.reach_turn().place
        self.tick()
        return place

    def count(self, kind):
        return len(self.list_actions(kind))

    def run_too_large(self):
        too_large = Estimate(0, obstacle="it is too large")
        self.estimates = estimate(too_large, too_large, 9)
        self.assertEqual(self.run_image(**test_routes.OTHER_MODEL), TOGETHER)


class OnePC(AfterSharing):
    GPU_FIELDS = FIELDS

    def count_starts(self):
        """A relaying child starts too, for the agent's readiness job."""
        return sum(action.gpu_uuid == "second" for action in self.list_actions(actions.StartChild))

    def count_stops(self):
        return sum(action.frees_gpu for action in self.list_actions(actions.StopChild))

    def end_child(self):
        self.make_ready()
        self.wait(pool.IDLE_SECONDS + 1)
        self.assertEqual(self.state.pool.list_direct(), [])

    def test_a_queue_uses_the_waiting_child_once_the_agents_model_has_left(self):
        self.share_image()
        self.assertEqual(self.count(actions.FreeGPU), 0)
        self.assertEqual(self.begin_queue(), HERE)
        self.wait(1)
        self.assertEqual({action.gpu for action in self.list_actions(actions.FreeGPU)}, {ATTIC})
        self.assertEqual(self.list_sent(), [])
        self.set_free(MEMORY)
        self.wait(0.25)
        self.assertEqual([job.is_direct for job in self.list_sent()], [True])
        self.assertEqual((self.count_starts(), self.count_stops()), (1, 0))

    def test_a_model_that_never_leaves_only_delays_the_child(self):
        self.share_image()
        self.begin_queue()
        self.wait(standby.HANDOVER_SECONDS)
        self.assertEqual(len(self.list_sent()), 1)

    def test_a_child_with_models_ends_and_a_new_one_starts_after_the_image(self):
        self.begin_queue()
        self.assertEqual(len(self.list_sent()), 1)
        self.enqueue([])
        self.finish()
        self.finish_idle_job()
        self.assertEqual(self.reach_turn().place, TOGETHER)
        self.set_free(SHARED_FREE)
        self.tick()
        self.assertEqual((self.count_starts(), self.count_stops()), (1, 1))
        self.finish()
        self.tick()
        self.make_ready()
        self.assertEqual(self.count_starts(), 2)
        self.assertEqual(self.count(actions.FreeGPU), 0)
        self.assertEqual(self.begin_queue(), HERE)

    def test_single_images_keep_the_child_and_a_long_pause_ends_it(self):
        for _ in range(3):
            self.share_image()
            self.make_ready()
            self.wait(pool.IDLE_SECONDS / 2)
        self.assertEqual(self.count_stops(), 0)
        self.end_child()
        self.wait(30)
        self.assertEqual(self.count_starts(), 1)

    def test_no_child_starts_without_memory_and_the_queue_stays_together(self):
        self.end_child()
        self.change_gpu(is_full=True)
        self.share_image()
        self.facts["ram_shortage"] = NO_RAM
        self.change_gpu(is_full=False)
        self.share_image()
        self.assertEqual(self.begin_queue(), TOGETHER)
        self.assertEqual(self.count_starts(), 1)

    def test_a_failed_start_does_not_count_against_direct_jobs(self):
        self.end_child()
        for _ in range(4):
            self.share_image()
            (child,) = self.state.pool.list_standby()
            self.report(events.ChildStartFailed(child.id, failures.Failure(failures.GPU, "out of memory", "")))
        self.assertEqual(self.count_starts(), 5)
        self.assertEqual(self.state.explain_agent(None, ATTIC), "")

    def test_a_prompt_that_needs_all_memory_ends_the_child(self):
        self.share_image()
        self.run_too_large()
        self.assertEqual(self.count_stops(), 1)
        self.assertEqual(self.state.pool.list_direct(), [])

    def test_a_gpu_that_is_switched_off_loses_its_child(self):
        self.share_image()
        self.change_gpu(absence="it is switched off", is_on=False)
        self.tick()
        self.assertEqual(self.state.pool.list_direct(), [])


class TwoPCs(AfterSharing):
    GPU_FIELDS = {"accepts_guests": True, "device": "cuda:0", "memory_bytes": MEMORY, "free_bytes": MEMORY}

    def test_a_queue_uses_the_guest_that_has_started_after_the_first_image(self):
        self.share_image()
        self.share_image()
        closed_before = self.count(actions.CloseGuest)
        self.assertEqual(self.begin_queue(), HERE)
        self.assertEqual([job.is_guest for job in self.list_sent()], [True])
        self.assertEqual(self.list_actions(actions.StartStandbyGuest), [actions.StartStandbyGuest(ATTIC, "cuda:0")])
        self.assertEqual(self.count(actions.CloseGuest), closed_before)

    def test_a_refused_guest_is_tried_again_only_after_the_next_image(self):
        self.share_image()
        self.report(events.GuestClosed(ATTIC))
        self.assertEqual(self.count(actions.StartStandbyGuest), 1)
        self.assertEqual(self.begin_queue(), TOGETHER)
        self.assertEqual(self.count(actions.StartStandbyGuest), 2)

    def test_the_guest_gets_a_child_on_this_pc_too(self):
        self.wait(pool.IDLE_SECONDS + 1)
        self.assertEqual(len(self.state.pool), 0)
        for _ in range(3):
            self.share_image()
            self.make_ready()
            self.make_ready()
            self.wait(pool.IDLE_SECONDS / 2)
        self.assertEqual((len(self.state.pool), self.count(actions.StartChild)), (1, 2))

    def test_a_prompt_that_needs_all_memory_ends_the_guest(self):
        self.share_image()
        closed_before = self.count(actions.CloseGuest)
        self.run_too_large()
        self.assertEqual((self.count(actions.CloseGuest), self.count(actions.StartStandbyGuest)), (closed_before + 1, 1))
