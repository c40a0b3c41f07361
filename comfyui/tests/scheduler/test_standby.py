# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for a queue that follows single videos on all GPUs."""

import dataclasses

from scripted import NO_RAM

from comfyui.scheduler import actions, events
from comfyui.scheduler.retries import failures, stalls
from comfyui.scheduler.timing.estimates import TOGETHER, Estimate
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.workers import ownership, pool
from comfyui.scheduler.workers.worker import Stage
from scheduler import test_routes, test_video_routes
from scheduler.test_routes import ATTIC, estimate

MEMORY = 12 << 30
SHARED_FREE = 0  # The shared models fill the GPU.
FIELDS = {"uuid": "second", "direct_obstacle": "", "is_local": True, "memory_bytes": MEMORY, "free_bytes": MEMORY}


class AfterSharing(test_video_routes.Videos):
    """The second GPU has the name attic, and has passed the readiness job."""

    def setUp(self):
        super().setUp()
        self.estimates = estimate(Estimate(8, load_seconds=3), Estimate(8, load_seconds=3), 5.6)
        self.seconds[TOGETHER] = 5.6
        self.restore_local_time()

    def change_gpu(self, **fields):
        self.household = dataclasses.replace(
            self.household, gpus=(dataclasses.replace(self.household.gpus[0], **fields),)
        )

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


class LocalGPU(AfterSharing):
    GPU_FIELDS = FIELDS

    def count_starts(self):
        return sum(action.gpu_uuid == "second" for action in self.list_actions(actions.StartChild))

    def count_stops(self):
        return sum(action.frees_gpu for action in self.list_actions(actions.StopChild))

    def end_child(self):
        self.make_ready()
        self.wait(pool.IDLE_SECONDS + 1)
        self.assertEqual(self.state.pool.list_direct(), [])


class OnePC(LocalGPU):
    def test_a_queue_uses_the_waiting_child_once_the_agents_model_has_left(self):
        self.share_image()
        self.assertEqual(self.count(actions.FreeGPU), 0)
        self.assertEqual(self.begin_queue(), HERE)
        self.wait(1)
        self.assertEqual({action.gpu for action in self.list_actions(actions.FreeGPU)}, {ATTIC})
        self.assertEqual(self.list_sent(), [])
        self.set_free(MEMORY)
        self.wait(0.25)
        self.assertEqual(len(self.list_sent()), 1)
        self.assertEqual((self.count_starts(), self.count_stops()), (1, 0))

    def test_a_model_that_never_leaves_only_delays_the_child(self):
        self.share_image()
        self.begin_queue()
        self.wait(ownership.HANDOVER_SECONDS)
        self.assertEqual(len(self.list_sent()), 1)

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
            (child,) = self.state.pool.list_direct()
            self.report(events.ChildStartFailed(child.id, failures.Failure(failures.GPU, "out of memory", "")))
        self.assertEqual(self.count_starts(), 5)
        self.assertEqual(self.state.explain_no_worker(None, ATTIC), "")

    def test_a_frozen_start_on_standby_is_no_stall_of_the_agent(self):
        self.end_child()
        self.share_image()
        (child,) = self.state.pool.list_direct()
        self.child_status = events.ChildStatus(cpu_seconds=0.0)
        self.stay_awake(2 * stalls.Grace.FIXED.value)
        self.assertEqual((child.is_ready, self.state.pool.workers[ATTIC].stage), (False, Stage.STANDBY))
        self.assertEqual(self.read_tab()["failures"], [])
        self.assertEqual(stalls.list_stalled_gpus(self.state), [])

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


class Release(LocalGPU):
    """The child has had models in a queue."""

    ends_cancelled_jobs = True

    def setUp(self):
        super().setUp()
        self.begin_queue()
        self.assertEqual(len(self.list_sent()), 1)
        self.enqueue([])
        self.finish()

    def carry_out(self, action):
        if not isinstance(action, actions.CancelJob) or self.ends_cancelled_jobs:
            super().carry_out(action)

    def begin_shared_image(self):
        self.assertEqual(self.reach_turn().place, TOGETHER)

    def must_wait(self):
        return self.ask(events.GPUsAwaited(), actions.Decision).choice is actions.Choice.WAIT

    def read_stage(self):
        return self.state.pool.find_worker(ATTIC).stage

    def test_the_agent_waits_for_the_confirmation_and_the_same_child_serves_the_next_queue(self):
        self.finish_idle_job()
        self.begin_shared_image()
        self.assertTrue(self.must_wait())
        self.tick()
        self.assertFalse(self.must_wait())
        self.finish()
        sent_before = len(self.list_sent())
        self.assertEqual(self.begin_queue(), HERE)
        self.wait(0.25)
        self.assertEqual(len(self.list_sent()), sent_before + 1)
        self.assertEqual((self.count_starts(), self.count_stops()), (1, 0))

    def test_a_child_that_keeps_memory_is_replaced_after_the_image(self):
        for kept in ({"gpu_bytes": 1 << 30}, {"ram_bytes": 3 << 30}):
            with self.subTest(kept):
                self.setUp()
                self.finish_idle_job()
                self.kept_memory = kept
                self.begin_shared_image()
                self.tick()
                self.assertEqual((self.must_wait(), self.count_starts(), self.count_stops()), (False, 1, 1))
                self.finish()
                self.tick()
                self.assertEqual((self.count_starts(), self.read_stage()), (2, Stage.STANDBY))
                self.assertEqual(self.read_tab()["failures"], [])

    def test_a_child_that_does_not_confirm_is_ended_without_a_tick(self):
        self.finish_idle_job()
        self.begin_shared_image()
        self.now += stalls.RELEASE_SECONDS
        self.assertEqual((self.must_wait(), self.count_stops()), (True, 0))
        self.now += 0.1
        self.assertEqual((self.must_wait(), self.count_stops()), (False, 1))

    def test_a_report_from_before_its_cancelled_job_is_no_confirmation(self):
        self.ends_cancelled_jobs = False
        self.step([1], here=False, there=True)
        self.begin_shared_image()
        (child,) = self.state.pool.list_direct()
        self.post(events.ChildUnloaded(child.id))
        self.assertTrue(self.must_wait())
        self.end_job()
        self.assertEqual((self.must_wait(), self.count_stops()), (False, 0))

    def test_a_queue_takes_the_gpu_back_before_the_confirmation(self):
        self.finish_idle_job()
        self.kept_memory = None
        self.begin_shared_image()
        self.end(is_success=False)
        self.begin_queue()
        self.report(events.ChildUnloaded(self.state.pool.list_direct()[0].id))
        self.assertEqual((self.read_stage(), self.count_stops()), (Stage.DIRECT, 0))

    def test_it_ends_after_an_hour_and_returns_with_the_user(self):
        self.finish_idle_job()
        self.share_image()
        self.end_child()
        self.report(events.UserPresent())
        self.assertEqual((self.count_starts(), self.read_stage()), (2, Stage.STANDBY))


class TwoPCs(AfterSharing):
    GPU_FIELDS = {"accepts_guests": True, "device": "cuda:0", "memory_bytes": MEMORY, "free_bytes": MEMORY}

    def setUp(self):
        super().setUp()
        self.post(events.GuestClosed(ATTIC))  # The guest of the readiness job would stay on standby.

    def test_a_queue_uses_the_guest_that_has_started_after_the_first_image(self):
        self.share_image()
        self.share_image()
        closed_before = self.count(actions.CloseGuest)
        self.assertEqual(self.begin_queue(), HERE)
        self.assertEqual([job.is_guest for job in self.list_sent()], [True])
        self.assertEqual(self.list_actions(actions.StartStandbyGuest), [actions.StartStandbyGuest(ATTIC, "cuda:0")])
        self.assertEqual(self.count(actions.CloseGuest), closed_before)

    def serve_queue_and_share(self):
        """Returns the number of guests that end when a shared image follows a guest's job."""
        self.share_image()
        self.assertEqual(self.begin_queue(), HERE)
        self.enqueue([])
        self.finish()
        self.tick()
        self.end_job()
        closed_before = self.count(actions.CloseGuest)
        self.assertEqual(self.reach_turn().place, TOGETHER)
        self.assertEqual(self.list_actions(actions.ReleaseGuest), [actions.ReleaseGuest(ATTIC)])
        self.assertIs(self.ask(events.GPUsAwaited(), actions.Decision).choice, actions.Choice.WAIT)
        self.wait(stalls.RELEASE_SECONDS + 1 if self.kept_memory is None else 0)
        self.assertIs(self.ask(events.GPUsAwaited(), actions.Decision).choice, actions.Choice.COMPUTE)
        return self.count(actions.CloseGuest) - closed_before

    def test_a_guest_releases_its_models_for_a_shared_image_and_serves_again(self):
        self.assertEqual(self.serve_queue_and_share(), 0)
        self.assertIs(self.state.pool.find_worker(ATTIC).stage, Stage.STANDBY)
        self.finish()
        sent_before = len(self.list_sent())
        self.assertEqual(self.begin_queue(), HERE)
        self.assertEqual([job.is_guest for job in self.list_sent()[sent_before:]], [True])
        self.assertEqual(self.count(actions.StartStandbyGuest), 1)

    def test_a_guest_that_keeps_memory_ends(self):
        self.kept_memory = {"gpu_bytes": ownership.MAX_KEPT_GPU_BYTES + 1}
        self.assertEqual(self.serve_queue_and_share(), 1)

    def test_a_guest_that_does_not_confirm_ends(self):
        self.kept_memory = None
        self.assertEqual(self.serve_queue_and_share(), 1)

    def test_a_refused_guest_is_tried_again_only_after_the_next_image(self):
        self.share_image()
        self.report(events.GuestClosed(ATTIC))
        self.assertEqual(self.count(actions.StartStandbyGuest), 1)
        self.assertEqual(self.begin_queue(), TOGETHER)
        self.assertEqual(self.count(actions.StartStandbyGuest), 2)

    def test_a_prompt_that_needs_all_memory_ends_the_guest(self):
        self.share_image()
        closed_before = self.count(actions.CloseGuest)
        self.run_too_large()
        self.assertEqual(
            (self.count(actions.CloseGuest), self.count(actions.StartStandbyGuest)), (closed_before + 1, 1)
        )
