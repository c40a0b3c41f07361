# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""No prompt waits long for a frozen process, and no child is ended for a long step."""

import functools
import types
import unittest
from unittest import mock

from prompts import sampler
from scripted import Script

from comfyui.executor import turn
from comfyui.executor.running import RunningPrompt
from comfyui.scheduler import actions, events
from comfyui.scheduler.actions import Choice
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import RUN_ON_KEY
from comfyui.scheduler.retries import stalls
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.workers.pool import Awaited
from comfyui.workers.processes import process
from scheduler.test_direct_only import SECOND
from scheduler.test_output_jobs import DETAILER
from scheduler.test_routes import ATTIC, OTHER_MODEL, Routes

LOCAL_SECONDS = 8
MAX_WAIT_SECONDS = 60 + LOCAL_SECONDS  # ComfyUI then needs its own time once more.
STALL = "attic has stopped making progress"


class Stalls(Routes):
    """Both GPUs are timed, and the menu chooses attic. Its child never confirms a cancellation."""

    def setUp(self):
        super().setUp()
        for route in ("here", ATTIC):
            self.configure(route=route)
            self.run_images(2)

    def carry_out(self, action):
        if not isinstance(action, actions.CancelJob):
            super().carry_out(action)

    def pass_time(self, seconds, cpu_share=0.0, **status):
        for _ in range(seconds // 2):
            cpu_seconds = (self.child_status.cpu_seconds or 0.0) + 2 * cpu_share
            self.child_status = events.ChildStatus(cpu_seconds=cpu_seconds, **status)
            self.wait(2)

    def wait_for_decision(self, question, max_seconds=MAX_WAIT_SECONDS):
        end = self.now + max_seconds
        while (decision := self.ask(question, actions.Decision)).choice is Choice.WAIT and self.now < end:
            self.pass_time(2)
        return decision.choice, decision.reason

    def begin_cold_job(self):
        self.post(events.FreeRequested({"unload_models": True}))
        self.take_prompt(self.prompt(1))
        self.post(events.TurnReached())
        self.post(events.JobActive(self.job.id))

    def count_stops(self):
        return len(self.list_actions(actions.StopChild))


class Guest(Stalls):
    GPU_FIELDS = {"accepts_guests": True}

    def test_comfyui_takes_over_from_a_chosen_gpu_and_the_tab_names_the_stall(self):
        self.reach_turn()
        self.assertEqual(self.wait_for_decision(events.AnswerMissing(0)), (Choice.COMPUTE, STALL))
        self.assertIn("may differ", self.state.running.route.warning)
        self.assertEqual(self.read_readiness(), f"failed: {STALL}.")
        self.assertNotIn(ATTIC, self.read_tab()["activities"])
        self.post(events.JobAbandoned(is_wrong=False))
        self.assertEqual({gpu: each["kind"] for gpu, each in self.read_tab()["activities"].items()}, {"": "current"})
        self.end(fallback_reason="attic did not answer in time")
        self.take_prompt(self.prompt(1))
        self.assertEqual(self.wait_for_decision(events.TurnReached(), 0), (Choice.COMPUTE, STALL))
        self.pass_time(int(stalls.LIMITS[Awaited.CANCELLATION]) + 2)
        self.assertEqual(self.list_actions(actions.CloseGuest), [actions.CloseGuest(ATTIC)])
        self.finish()
        self.assertEqual((self.run_image(), self.list_sent()[-1].is_guest), (ATTIC, True))

    def test_a_picked_image_does_not_wait_for_a_job_that_is_never_prepared(self):
        self.run_image(self.prompt(1))
        self.run_image()
        self.configure()
        self.prepare = lambda action: events.JobActive(0)
        self.take_prompt(self.prompt(1))
        self.assertEqual(self.wait_for_decision(events.TurnReached()), (Choice.COMPUTE, STALL))
        self.assertEqual(self.finish(), HERE)
        self.assertIn("may differ from the earlier one", self.history["warning"])

    def test_run_on_does_not_wait_for_a_frozen_first_step(self):
        self.take_prompt(self.prompt(1), extra_data={RUN_ON_KEY: ATTIC})
        question = events.GPUChosen(self.household.gpus[0])
        self.post(question)
        self.post(events.JobActive(self.job.id))
        self.assertEqual(self.wait_for_decision(question), (Choice.COMPUTE, STALL))
        self.assertEqual(self.list_actions(actions.CloseGuest), [], "the agent does not take that GPU")
        self.assertIn("may differ", self.state.running.route.warning)

    def test_a_first_step_of_ten_minutes_keeps_its_prompt_and_its_guest(self):
        self.begin_cold_job()
        self.assertEqual((self.wait_for_decision(events.TurnReached(), 600)[0], self.count_stops()), (Choice.WAIT, 0))

    def test_a_loading_guest_is_replaced_a_minute_after_its_last_heartbeat(self):
        self.begin_cold_job()
        for count in range(1, 30):
            self.pass_time(10, guest_messages=count)
        self.assertEqual(self.count_stops(), 0)
        self.pass_time(60, guest_messages=count)
        self.assertIs(self.wait_for_decision(events.TurnReached(), 0)[0], Choice.COMPUTE)
        self.assertEqual((self.finish(), self.list_actions(actions.CloseGuest)), (HERE, [actions.CloseGuest(ATTIC)]))

    def test_the_first_video_on_a_faster_gpu_has_as_long_as_comfyui_is_estimated_to_need(self):
        self.configure()
        self.expect_times(3000, 400)
        self.reach_turn(**OTHER_MODEL)
        self.post(events.JobActive(self.job.id))
        self.assertIs(self.wait_for_decision(events.AnswerMissing(0), 200)[0], Choice.WAIT)

    def test_the_steps_of_an_unknown_size_may_be_as_slow_as_the_first(self):
        self.take_prompt(self.prompt(1, sampler=sampler(steps=5)))
        self.post(events.TurnReached())
        self.step([1], seconds=200, here=False, there=True)
        self.post(events.TurnPlaced(self.job, is_delegated=True))
        self.assertIs(self.wait_for_decision(events.AnswerMissing(0), 200)[0], Choice.WAIT)

    def test_a_prompt_that_does_not_fit_comfyui_keeps_waiting(self):
        self.configure(route="automatic")
        self.reach_turn()
        self.await_route(lambda waited: events.MemoryExhausted("it passes its model on", waited))
        self.end(is_success=False)
        for route in ("automatic", ATTIC):
            self.configure(route=route)
            self.reach_turn()
            self.assertIs(self.wait_for_decision(events.AnswerMissing(0), 200)[0], Choice.WAIT)
            self.finish()


class StartingGuest(Stalls):
    GPU_FIELDS = {"accepts_guests": True}

    def await_start(self, seconds, is_active):
        """The job reports while it waits for its guest, as in the driver."""
        for _ in range(seconds // 2):
            self.facts["starting_guests"] = {ATTIC: int(self.now) if is_active else 0}
            if self.job is not None:
                self.post(events.JobActive(self.job.id))
            self.wait(2)

    def test_a_slow_start_keeps_its_prompt_and_its_guest(self):
        self.begin_cold_job()
        self.await_start(int(stalls.GUEST_START_SECONDS), is_active=True)
        self.assertIs(self.wait_for_decision(events.TurnReached(), 0)[0], Choice.WAIT)
        self.assertEqual((self.list_actions(actions.CloseGuest), self.read_tab()["failures"]), ([], []))

    def test_comfyui_takes_over_from_a_frozen_start_which_is_ended_only_at_its_limit(self):
        self.begin_cold_job()
        job = self.job
        self.await_start(50, is_active=False)
        self.assertEqual(self.wait_for_decision(events.TurnReached(), 0), (Choice.COMPUTE, STALL))
        self.post(events.TurnPlaced())
        self.report(events.JobEnded(job.id))
        self.assertEqual((self.finish(), self.read_readiness()), (HERE, f"failed: {STALL}."))
        self.take_prompt(self.prompt(2))
        self.assertEqual(self.wait_for_decision(events.TurnReached(), 0), (Choice.COMPUTE, STALL))
        self.post(events.TurnPlaced())
        self.finish()
        self.assertEqual(self.list_actions(actions.CloseGuest), [])
        self.await_start(int(stalls.GUEST_START_SECONDS), is_active=False)
        self.assertEqual(self.list_actions(actions.CloseGuest), [actions.CloseGuest(ATTIC)])
        self.assertEqual(self.state.explain_no_worker(None, ATTIC), "", "a new guest gets the next job")

    def test_a_start_that_continues_is_no_longer_named(self):
        self.await_start(50, is_active=False)
        self.await_start(2, is_active=True)
        self.assertEqual(self.read_tab()["failures"], [])


class DirectChild(Stalls):
    GPU_FIELDS = {"is_local": True, "uuid": "second"}

    def test_a_child_without_cpu_time_is_replaced_after_a_minute(self):
        self.begin_cold_job()
        self.assertIs(self.wait_for_decision(events.TurnReached())[0], Choice.COMPUTE)
        self.assertEqual((self.finish(), self.count_stops()), (HERE, 1))
        self.assertIn("may differ", self.history["warning"])
        self.assertEqual((self.run_image(), self.list_sent()[-1].gpu), (ATTIC, ATTIC))

    def test_run_on_returns_to_comfyui_when_its_frozen_child_is_ended(self):
        self.post(events.FreeRequested({"unload_models": True}))
        running = RunningPrompt(self.take_prompt(self.prompt(1), extra_data={RUN_ON_KEY: ATTIC}), mock.Mock())

        def decide(question, seconds):
            self.pass_time(2)
            return self.ask(question, actions.Decision)

        dispatcher = mock.Mock(post=self.post, query=self.query, ask=self.ask, decide=decide)
        dispatcher.read_household = lambda: self.household
        substituter = mock.MagicMock()
        turn.Turn(dispatcher, substituter, mock.Mock(), None, running, {}).prepare()
        substituter.substitute.assert_not_called()
        self.assertIn("may differ", self.state.running.route.warning)

    def test_a_compilation_outlasts_its_cancelled_prompt_until_the_limit(self):
        self.begin_cold_job()
        self.end(is_success=False)
        self.pass_time(int(stalls.LIMITS[Awaited.PROGRESS]), cpu_share=1.0)
        self.assertEqual((len(self.list_cancelled()), self.count_stops()), (1, 0))
        self.pass_time(2, cpu_share=1.0)
        self.assertEqual(self.count_stops(), 1)

    def test_a_child_is_active_after_its_compiler_has_left_the_sum_of_cpu_time(self):
        self.begin_cold_job()
        self.pass_time(600, cpu_share=1.0)
        self.child_status = events.ChildStatus(cpu_seconds=5.0)
        self.pass_time(300, cpu_share=1.0)
        self.assertEqual(self.count_stops(), 0)

    def test_neither_a_sleep_of_this_pc_nor_a_wait_for_noise_ends_a_child(self):
        self.begin_cold_job()
        self.pass_time(2)
        self.wait(900)
        self.pass_time(120, awaits_comfyui=True)
        self.assertEqual(self.count_stops(), 0)

    def test_a_job_continues_after_a_sleep_that_exceeds_every_limit(self):
        self.begin_cold_job()
        job = self.job
        self.pass_time(2, cpu_share=1.0)
        self.wait(8 * 3600)
        self.pass_time(10, cpu_share=1.0)
        self.step(here=False, there=True)
        self.end_job()
        self.assertEqual((job.has_sampled, self.count_stops(), self.read_tab()["failures"]), (True, 0, []))

    def test_a_first_step_of_ten_minutes_keeps_its_prompt_and_its_child(self):
        self.begin_cold_job()
        self.pass_time(600, cpu_share=1.0)
        self.assertEqual((self.wait_for_decision(events.TurnReached(), 0)[0], self.count_stops()), (Choice.WAIT, 0))

    def test_a_child_serves_again_after_a_compilation_that_has_outlasted_its_prompt(self):
        self.begin_cold_job()
        job = self.job
        self.pass_time(1500, cpu_share=1.0)
        self.assertEqual(self.wait_for_decision(events.TurnReached(), 0), (Choice.COMPUTE, STALL))
        self.post(events.TurnPlaced())
        self.assertEqual(self.finish(), HERE)
        self.report(events.JobEnded(job.id))
        self.wait(60)
        self.assertEqual((self.run_image(), self.list_sent()[-1].gpu, self.count_stops()), (ATTIC, ATTIC, 0))


class Agent(Stalls):
    def test_a_split_model_leaves_a_silent_agent_and_the_tab_names_it(self):
        self.reach_turn()
        self.step([1])
        self.pass_time(30)
        self.assertEqual((self.state.running.gpu_loss, self.read_tab()["failures"]), ("", []))
        self.pass_time(MAX_WAIT_SECONDS - 30)
        self.assertEqual((self.state.running.gpu_loss, self.read_readiness()), (STALL, f"failed: {STALL}."))
        self.assertEqual(self.read_tab()["activities"][HERE]["kind"], "current")


class NodeOutputs(Script):
    """Each prompt has a sampler with one report at its end, and then a detailer without reports."""

    def setUp(self):
        super().setUp()
        self.household = Household((SECOND,))
        self.tick()
        self.make_ready()

    def report_nodes(self, make_report):
        for node in self.state.latest.plan.loaders:
            self.post(make_report(node, 1, 1))
        self.tick()

    def sample_there(self):
        self.report_nodes(functools.partial(events.JobStepped, self.job.id))

    def begin_queue(self):
        """ComfyUI needs 10 s for a prompt, and the other GPU has only loaded the models."""
        for seed in (8, 9):
            self.begin(self.prompt(seed, **DETAILER))
            self.wait(10)
            self.report_nodes(events.StepMade)
            self.end()
            self.tick()
        self.sample_there()
        self.end_job()
        self.enqueue([self.prompt(seed, **DETAILER) for seed in range(1, 7)])
        self.begin(self.prompt(0, **DETAILER))
        self.wait(0)
        self.wait(10)
        self.report_nodes(events.StepMade)
        self.assertTrue(self.job.has_unknown_work)

    def test_a_job_with_one_step_is_measured_although_it_misses_its_turn(self):
        self.begin_queue()
        self.assertIsNone(self.begin_next())
        self.wait(1)
        self.sample_there()
        self.assertTrue(self.state.forecast.is_measured(self.state.latest.plan, SECOND.name))

    def test_a_silent_node_after_the_samplers_may_take_longer_than_before(self):
        self.begin_queue()
        self.sample_there()
        self.end()
        self.take_prompt(self.queue.pop(0).prompt, "1")
        self.post(events.TurnPlaced(self.job, is_delegated=True))
        for seconds, choice in ((20, Choice.WAIT), (50, Choice.COMPUTE)):
            self.wait(seconds)
            self.assertIs(self.ask(events.AnswerMissing(0), actions.Decision).choice, choice)


class CPUTime(unittest.TestCase):
    def test_a_child_that_waits_for_its_compiler_is_active(self):
        compiler = types.SimpleNamespace(cpu_times=lambda: types.SimpleNamespace(user=3.0, system=1.0))
        child = types.SimpleNamespace(pid=1, has_job=True, _next_listing=0.0)
        with mock.patch("psutil.Process.children", return_value=[compiler]):
            self.assertEqual(process.Child.read_cpu_seconds(child), 4.0)

    def test_a_starting_child_behind_a_launcher_is_active(self):
        python = types.SimpleNamespace(cpu_times=lambda: types.SimpleNamespace(user=3.0, system=1.0))
        child = types.SimpleNamespace(pid=1, has_job=False, _is_starting=True, _next_listing=0, _descendant_seconds=0)
        with mock.patch("psutil.Process.children", return_value=[python]):
            self.assertEqual(process.Child.read_cpu_seconds(child), 4.0)
