# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Where a single prompt runs: here, elsewhere or together. The core gets scripts of events, in virtual time."""

import dataclasses
import json
import math
import os
import tempfile
import unittest
from unittest import mock

from prompts import CLASSES, node, sampler
from scripted import KERNEL_ERROR, STEPS, Script, make_gpu

from comfyui.executor.driver import stored_origins
from comfyui.prompts.plan import NodeClass
from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.options import Settings
from comfyui.scheduler.placement import origins
from comfyui.scheduler.placement.origins import Origin, StoredOrigins
from comfyui.scheduler.placement.routes import Cause, Engine
from comfyui.scheduler.queued import Held
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.timing import route_times
from comfyui.scheduler.timing.estimates import TOGETHER, Estimate, Estimates
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.timing.times import StoredTimes
from comfyui.scheduler.view import route_view
from comfyui.scheduler.workers.job import Purpose, Reference
from comfyui.workers.planning import input_files
from comfyui.workers.planning.plans import Entry

ATTIC = "attic"
NOBODY = Household(nodes=("attic", "den"))
OTHER_MODEL = {"model": node("UNETLoader", unet_name="large_other.safetensors", weight_dtype="default")}


def estimate(here, attic, together=None, **fields):
    places = {HERE: here, ATTIC: attic, TOGETHER: together}
    given = {place: value for place, value in places.items() if value is not None}
    return Estimates({p: v if isinstance(v, Estimate) else Estimate(v) for p, v in given.items()}, **fields)


class Routes(Script):
    """attic has no worker. A prompt really takes self.seconds at each place."""

    SETTINGS = Settings(uses_other_gpus=True, route="automatic")
    GPU_FIELDS = {"accepts_guests": False}

    def setUp(self):
        super().setUp()
        self.household = Household((make_gpu(key="attic/GPU-1", **self.GPU_FIELDS),), nodes=("attic", "den"))
        self.estimates = estimate(8, 8)
        self.seconds = {HERE: 8, ATTIC: 8, TOGETHER: 8}
        self.seed = 100
        self.post(events.TimesRead(StoredTimes({}, {}), "RTX 4060"))
        self.tick()
        self.make_ready()
        self.wait(100)

    def carry_out(self, action):
        super().carry_out(action)
        if isinstance(action, actions.CancelJob):
            self.post(events.JobEnded(action.job.id))

    def expect_times(self, here, attic, together=None):
        """Makes the estimates true."""
        self.estimates = estimate(here, attic, together)
        self.seconds = {HERE: here, ATTIC: attic, TOGETHER: together}

    def restart(self):
        """Keeps what the core has stored."""
        times = [action.times for action in self.list_actions(actions.SaveTimes)] or [StoredTimes({}, {})]
        stored = self.list_actions(actions.SaveOrigins)[-1].origins
        kept = self.household, self.settings, self.now
        Script.setUp(self)
        self.household, self.settings, self.now = kept
        self.post(events.TimesRead(times[-1], "RTX 4060"))
        self.post(events.OriginsRead(stored))
        self.post(events.SettingsRead(self.settings))

    def reach_turn(self, nodes=None, prompt_id=None, extra_data=(), **changes):
        """Begins a prompt as the executor does, and returns its route."""
        self.seed += 1
        self.take_prompt(nodes or self.prompt(self.seed, **changes), prompt_id or str(self.seed), extra_data)
        return self.await_turn()

    def await_turn(self):
        while (decision := self.ask(events.TurnReached(), actions.Decision)).choice is actions.Choice.WAIT:
            self.wait(0.25)
            self.make_ready()
            if decision.job is not None:
                self.post(events.JobStepped(decision.job.id, "sampler", 1, len(STEPS)))
        route = self.state.running.route
        job = decision.job
        self.post(events.TurnPlaced(job, "" if job else route.gpu, is_delegated=bool(job or route.gpu)))
        return route

    def finish(self, **fields):
        """Computes the running prompt at its place, and returns that place."""
        running = self.state.running
        job = running.job
        place = job.gpu if job else running.route.place
        for value in STEPS if job is None or not job.is_done else ():
            self.now += self.seconds[place] / len(STEPS)
            self.post(events.JobStepped(job.id, "sampler", value, 4) if job else events.StepMade("sampler", value, 4))
        if job is not None:
            self.post(events.JobEnded(job.id))
        engine = running.route.engine if job is None else Engine.COMFYUI
        self.post(events.SamplingEnded("sampler", place, engine))
        self.post(events.OutputsHeld({running.item.plan.digests["sampler"]: Held([], frozenset([0]))}))
        self.stamps = self.query(route_view.list_stamps)
        waited_seconds = self.now - running.pace.start if job else 0.0
        fields = {"waited_seconds": waited_seconds, **fields}
        self.end(**{"has_hits": job is not None, "is_substituted": place != HERE, **fields})
        self.history = route_view.describe_history(self.state, running.item.id)
        self.tick()
        return place

    def run_image(self, nodes=None, **changes):
        self.reach_turn(nodes, **changes)
        return self.finish()

    def run_images(self, count, **changes):
        return [self.run_image(**changes) for _ in range(count)]

    def finish_idle_job(self):
        self.step(seconds=self.seconds[ATTIC] / len(STEPS), here=False, there=True)
        self.end_job()

    def run_slow_large_image(self):
        """Runs a small image. ComfyUI's GPU then pages at a larger size."""
        self.run_image()
        self.estimates = estimate(20, 20)
        self.seconds = {HERE: 200, ATTIC: 20}
        large = {"latent": node("PrimitiveInt", value=2048), "sampler": sampler(latent_image=["latent", 0])}
        self.assertEqual(self.run_image(**large), HERE)

    def preview(self, nodes=None):
        self.guess = Entry(math.inf, "", nodes or self.prompt(7), {}, ["save"])
        self.tick()
        return self.read_tab()["route"]["next"]


class SplitModels(Routes):
    """Automatic gives an image to the agents only if ComfyUI cannot compute it."""

    def test_a_faster_agent_gets_no_image_and_the_tab_names_the_choice(self):
        self.expect_times(26, 4, 3)
        self.assertEqual(self.run_images(3), [HERE] * 3)
        self.assertRegex(self.preview()["reason"], "^attic cannot run it with .* choose that GPU in the menu")
        self.enqueue(self.prompts(3))
        self.assertEqual(self.reach_turn().place, HERE)

    def test_faster_agents_together_get_no_image_and_their_time_is_not_shown(self):
        self.expect_times(8, 9, 2)
        self.assertEqual(self.run_images(3), [HERE] * 3)
        self.assertEqual([row["label"] for row in self.preview()["times"]], ["On this GPU", "On attic"])

    def test_a_worker_gets_an_image_that_does_not_fit_before_a_faster_agent(self):
        self.household = Household((*self.household.gpus, make_gpu("loft", accepts_guests=True)))
        self.estimates = Estimates({HERE: Estimate(0, obstacle="too large"), ATTIC: Estimate(4), "loft": Estimate(90)})
        self.assertEqual(self.preview()["gpu"], "loft")

    def test_a_much_faster_agent_gets_no_video_either(self):
        self.expect_times(260, 4)
        latent = node("VAEEncode", width=832, height=480, length=81)
        for seed in range(3):
            video = sampler(seed=seed, latent_image=["latent", 0])
            self.assertEqual(self.run_image(latent=latent, sampler=video), HERE)
        self.assertTrue(self.state.latest.plan.is_video)

    def test_a_gpu_without_a_worker_gets_no_job_of_any_kind(self):
        self.configure(prepares_next=True)
        self.run_slow_large_image()
        reference = Reference(self.state.latest, None, frozenset(["sampler"]), is_complete=False)
        self.post(events.ReferenceMade(reference))
        self.facts["unchecked"] = events.Unchecked(reference, frozenset([ATTIC]), 0)
        self.preview(self.prompt(1, **OTHER_MODEL))
        self.wait(10)
        self.enqueue(self.prompts(6))
        self.reach_turn()
        self.step()
        self.assertEqual(self.list_actions((actions.PrepareJob, actions.StartChild)), [])

    def test_the_tab_and_the_record_name_the_fix_for_such_a_gpu(self):
        fix = 'attic takes no queued prompts, because .* "Install ComfyUI" and "Allow ComfyUI jobs"'
        self.assertRegex(self.read_readiness(), f"^no_worker: {fix}")
        self.assertIn('"Install ComfyUI"', self.read_tab()["gpus"][0]["engine_text"])
        self.enqueue(self.prompts(2))
        self.reach_turn()
        self.tick()
        self.assertRegex(self.read_tab()["note"], fix)
        self.assertRegex(self.read_tab()["idleness"]["reason"], fix)
        self.finish()
        entry = self.queue.pop(0)
        self.run_image(entry.prompt, prompt_id=entry.id)
        self.assertRegex(self.read_tab()["records"][-1]["reason"], fix)

    def test_such_a_gpu_does_not_keep_the_others_from_being_ready(self):
        self.household = Household((*self.household.gpus, make_gpu("loft")))
        self.tick()
        readiness = self.read_tab()["readiness"]
        self.assertEqual([each["state"] for each in (readiness, *readiness["pcs"])], ["ready", "no_worker", "ready"])

    def test_a_failed_split_model_is_reported_as_a_restart(self):
        self.configure(route=ATTIC)
        self.reach_turn()
        self.end(fallback_reason="attic failed")
        self.assertEqual(self.read_tab()["note"], "A prompt restarted on ComfyUI's own model: attic failed")
        self.assertRegex(self.read_tab()["records"][-1]["reason"], "^it restarted on")


class Speed(Routes):
    GPU_FIELDS = {"accepts_guests": True}

    def test_a_laptop_never_computes_a_step_even_after_a_restart(self):
        self.expect_times(26, 4)
        self.assertEqual(self.run_images(3), [ATTIC] * 3)
        self.assertEqual(self.read_tab()["records"][-1]["reason"], "attic is expected to be faster")
        self.assertEqual(self.list_sent(Purpose.WARM_UP), [], "attic has the models, and repeats nothing")
        self.restart()
        question = events.RouteAsked(self.find_item(Entry(0, "1", self.prompt(1), {}, ["save"])), 0, 5.0)
        self.assertFalse(self.ask(question, actions.RouteChosen).is_final, "attic is not listed yet")
        self.tick()
        self.assertEqual(self.run_images(2), [ATTIC] * 2)

    def test_the_tab_and_the_queue_expect_the_same_time_for_a_new_model(self):
        self.run_images(2)
        self.expect_times(80, 80)
        shown = self.preview(self.prompt(1, **OTHER_MODEL))["times"][0]["seconds"]
        self.assertAlmostEqual(self.state.forecast.seconds(self.state.preview.plan, HERE), shown)

    def test_only_the_first_prompt_waits_for_an_unknown_cluster(self):
        self.household = Household()
        self.tick()
        question = events.RouteAsked(self.find_item(Entry(0, "1", self.prompt(1), {}, ["save"])), 0, 0.0)
        self.assertFalse(self.ask(question, actions.RouteChosen).is_final)
        self.assertEqual(self.run_image(), HERE)
        self.assertTrue(self.ask(question, actions.RouteChosen).is_final)

    def test_a_slower_gpu_gets_no_single_image_and_the_tab_says_why(self):
        self.expect_times(4, 20, 4)
        self.assertEqual(self.run_images(3), [HERE] * 3)
        self.assertIn("clearly faster", self.preview()["reason"])
        self.assertIn("clearly faster", self.read_tab()["records"][-1]["reason"])

    def test_the_tab_and_the_queue_expect_the_same_time_after_a_change_of_model(self):
        self.run_image()
        self.finish_idle_job()
        self.expect_times(20, 80)
        self.run_image(**OTHER_MODEL)
        shown = self.read_tab()["route"]["next"]["times"][1]["seconds"]
        self.assertEqual((round(shown), round(self.state.forecast.seconds(self.state.latest.plan, ATTIC))), (80, 80))

    def test_a_small_gain_moves_nothing(self):
        for times in ((10, 8.5, 8), (1.5, 0.6, 0.6)):
            self.setUp()
            self.expect_times(*times)
            self.assertEqual(self.run_image(), HERE, times)

    def test_a_long_copy_runs_in_the_background_first(self):
        self.estimates = estimate(9, Estimate(2, load_seconds=5, copy_seconds=90))
        self.seconds = {HERE: 9, ATTIC: 2}
        self.assertIn("copy the models", self.preview()["reason"])
        self.assertEqual(self.run_image(), HERE)
        self.finish_idle_job()
        self.assertEqual(self.run_images(2), [ATTIC] * 2)

    def test_no_copy_competes_with_the_loading_of_comfyuis_own_models(self):
        self.estimates = estimate(8, Estimate(8, copy_seconds=90))
        self.enqueue(self.prompts(3))
        self.reach_turn()
        self.tick()
        self.assertEqual(self.list_sent(), [])
        self.step(steps=[1])
        self.assertEqual([job.purpose for job in self.list_sent()], [Purpose.WARM_UP])

    def test_a_forecast_that_is_three_times_too_good_is_corrected_once(self):
        self.estimates = estimate(8, 4)
        self.seconds = {HERE: 8, ATTIC: 12}
        self.assertEqual(self.run_images(6), [ATTIC] + [HERE] * 5)

    def test_slow_steps_outweigh_an_earlier_fast_prompt(self):
        self.run_images(3)
        self.seconds[HERE] = 40
        self.reach_turn()
        self.finish(is_cold=True)
        self.run_image()
        self.assertGreater(self.preview()["times"][-1 if self.preview()["gpu"] else 0]["seconds"], 30)

    def test_prompts_wait_only_once_for_a_pc_that_is_off_at_the_start(self):
        self.expect_times(5, 2)
        self.run_image()
        self.household = NOBODY
        self.restart()
        start = self.now
        self.assertEqual(self.run_images(3), [HERE] * 3)
        self.assertLess(self.now - start, 3 * 5 + 16)

    def test_a_gpu_that_pages_at_one_size_loses_only_that_size(self):
        large = {"latent": node("PrimitiveInt", value=2048)}

        def make_large():
            return self.prompt(0, **large, sampler=sampler(seed=self.now, latent_image=["latent", 0]))

        self.run_image()
        self.finish_idle_job()
        self.estimates = estimate(20, 20)
        self.seconds = {HERE: 200, ATTIC: 20}
        self.assertEqual(self.run_image(make_large()), HERE)
        self.finish_idle_job()
        self.assertEqual([self.run_image(make_large()) for _ in range(3)], [ATTIC] * 3)
        self.expect_times(8, 8)
        self.assertEqual(self.run_image(), HERE)

    def test_one_image_during_a_game_does_not_leave_the_faster_gpu_idle_for_good(self):
        self.estimates = estimate(4, 12)
        self.seconds = {HERE: 40, ATTIC: 12}
        self.run_image()
        self.finish_idle_job()
        self.seconds[HERE] = 4
        self.assertEqual(self.run_image(), ATTIC)
        self.wait(700)
        self.assertEqual(self.run_images(2), [HERE] * 2)

    def test_a_silent_coordinator_delays_one_prompt_by_a_second(self):
        self.estimates = None
        start = self.now
        self.assertEqual(self.run_images(3), [HERE] * 3)
        self.assertLess(self.now - start, 3 * 8 + 1.2)

    def test_a_failed_place_is_left_alone_for_a_while(self):
        self.expect_times(26, 4)
        self.reach_turn()
        self.end(fallback_reason="attic failed")
        self.assertIn("attic failed", self.preview()["reason"])
        self.wait(61)
        self.assertEqual(self.run_image(), ATTIC)


class DirectJobs(Routes):
    GPU_FIELDS = {"accepts_guests": True}

    def test_elsewhere_computes_as_that_gpus_jobs_do(self):
        self.expect_times(26, 4)
        self.assertEqual(self.run_images(2), [ATTIC] * 2)
        self.assertEqual([(job.purpose, job.is_guest) for job in self.list_sent()], [(Purpose.ROUTED, True)] * 2)

    def test_the_next_job_starts_while_comfyui_saves(self):
        self.expect_times(26, 4)
        self.run_image()
        self.enqueue(self.prompts(2))
        self.reach_turn()
        self.finish_idle_job()
        self.assertEqual(self.list_started(), ["1"])

    def test_a_much_faster_gpu_leaves_a_later_prompt_for_the_running_one(self):
        self.expect_times(200, 4)
        self.enqueue([self.prompt(1, **OTHER_MODEL), self.prompt(2), self.prompt(3)])
        self.run_image()
        entry = self.queue.pop(0)
        self.assertIsNot(self.job.item.prompt, entry.prompt)
        self.assertEqual(self.run_image(entry.prompt, prompt_id=entry.id), ATTIC)

    def test_a_local_image_stays_here_although_another_gpu_is_faster_now(self):
        picked = self.prompt(1)
        self.configure(route="here")
        self.expect_times(26, 4)
        self.run_image(picked)
        self.configure()
        self.assertEqual([self.run_image(), self.run_image(dict(picked))], [ATTIC, HERE])

    def test_an_equal_prompt_with_a_changed_input_image_keeps_its_route(self):
        self.expect_times(26, 4)
        nodes = {"image": node("LoadImage"), "latent": node("VAEEncode", pixels=["image", 0], vae=["vae", 0])}
        prompts = [self.prompt(1, **nodes, sampler=sampler(latent_image=["latent", 0])) for _ in range(3)]
        self.assertEqual(list(map(self.run_image, prompts)), [ATTIC] * 3)
        self.assertEqual([job.cut.sent for job in self.list_sent()], [[]] * 3)

    def test_another_input_image_makes_another_sampling(self):
        nodes = {"image": node("LoadImage"), "latent": node("VAEEncode", pixels=["image", 0], vae=["vae", 0])}
        self.expect_times(26, 4)
        places = []
        for content, route in (("cat", "here"), ("dog", "automatic"), ("bird", "automatic"), ("cat", "automatic")):
            self.configure(route=route)
            self.plans._digest_inputs = lambda _, content=content: content
            places.append(self.run_image(self.prompt(1, **nodes, sampler=sampler(latent_image=["latent", 0]))))
        self.assertEqual(places, [HERE, ATTIC, ATTIC, HERE])
        self.assertEqual([job.cut.sent for job in self.list_sent(Purpose.ROUTED)], [[]] * 2)

    def test_a_repetition_whose_gpu_has_only_its_agent_stays_here_warns_and_keeps_the_record(self):
        self.expect_times(26, 4)
        picked = self.prompt(1)
        self.run_image(picked)
        for has_worker, place in ((False, HERE), (True, ATTIC)):
            self.configure(allows_direct_jobs=has_worker)
            self.run_image()
            self.assertEqual((self.run_image(dict(picked)), not self.history["warning"]), (place, has_worker))
            self.assertEqual(self.history["samplers"]["sampler"]["engine"], "comfyui")

    def test_comfyui_computes_if_the_job_fails_before_the_prompt_begins(self):
        self.expect_times(26, 4)
        self.refusals = [{"error": "it broke", "failure": KERNEL_ERROR}]
        self.assertEqual(self.run_image(), HERE)

    def test_comfyui_computes_a_picked_image_whose_job_ends_without_a_result(self):
        self.expect_times(26, 4)
        picked = self.prompt(1)
        self.run_image(picked)
        self.run_image()
        self.take_prompt(dict(picked))
        self.assertIs(self.chosen.route.cause, Cause.ORIGIN)
        self.ask(events.TurnReached(), actions.Decision)
        self.tick()
        self.end_job(Failure("connection", "the cluster needs that GPU for other work", ""))
        while self.ask(events.TurnReached(), actions.Decision).choice is actions.Choice.WAIT:
            self.tick()
        self.assertIsNone(self.ask(events.PlacementAsked(None, self.household), actions.Placed).placement)
        self.assertIn("ComfyUI computes this prompt itself", self.read_tab()["note"])

    def test_comfyui_stops_waiting_for_a_silent_or_much_slower_gpu(self):
        for steps, seconds, reason in (((), 60, "stopped making progress"), ((1, 2, 3, 4), 20, "much slower")):
            self.setUp()
            self.expect_times(10, 2)
            self.reach_turn(sampler=sampler(steps=40))
            self.assertIs(self.ask(events.AnswerMissing(0), actions.Decision).choice, actions.Choice.WAIT)
            for value in steps:
                self.now += seconds
                self.post(events.JobStepped(self.job.id, "sampler", value, 40))
            self.now += 0 if steps else seconds
            self.assertIn(reason, self.ask(events.AnswerMissing(0), actions.Decision).reason)

    def test_models_beyond_the_ram_go_to_the_agent(self):
        self.estimates = estimate(Estimate(0, obstacle="too large"), 8, exceeds_ram=True)
        route = self.reach_turn()
        self.assertEqual((route.place, route.engine, route.is_required), (ATTIC, Engine.AGENT, True))
        self.assertEqual(self.state.pool.direct_gpus, set())


class Menu(Routes):
    def test_each_choice_overrides_speed(self):
        self.expect_times(8, 20, 9)
        for choice, place in (("attic/GPU-1", ATTIC), ("attic", ATTIC), ("together", TOGETHER), ("here", HERE)):
            self.configure(route=choice)
            self.assertEqual(self.run_image(), place, choice)
        self.configure(route="together")
        self.assertIs(self.reach_turn().engine, Engine.MIXED)

    def test_all_together_names_only_the_gpus_that_the_coordinator_would_use(self):
        self.estimates = estimate(8, 8, Estimate(4, members=(ATTIC,)))
        self.configure(route="together")
        shown = self.preview()
        self.assertEqual((shown["headline"], shown["times"][0]["label"]), ("Runs on attic", "On attic"))
        self.assertIn("more GPUs would not", shown["reason"])

    def test_all_together_shows_the_gpus_and_the_time_of_its_last_prompts(self):
        self.estimates = estimate(8, 8, Estimate(0.14, members=(HERE, ATTIC)))
        self.configure(route="together")
        self.assertEqual(self.preview()["headline"], "Runs on this GPU and attic")
        for _ in range(2):
            self.reach_turn()
            self.post(events.StepMade("sampler", 0, 4, gpus=["den"]))
            self.finish()
        shown = self.preview()
        self.assertEqual(shown["headline"], "Runs on this GPU")
        self.assertEqual(tuple(shown["times"][0].values()), ("On this GPU as a split model", 8, True))

    def test_the_menu_and_run_on_accept_the_same_spellings(self):
        second = make_gpu("attic/cuda:1", key="attic/GPU-2", device="cuda:1", memory_bytes=2)
        loft = make_gpu("loft", device="cuda:0")
        self.household = Household((make_gpu("attic/cuda:0", device="cuda:0", memory_bytes=1), second, loft))
        for name, gpu in {"attic": second, "attic/cuda:1": second, "attic/GPU-2": second, "loft/cuda:0": loft}.items():
            self.configure(route=name)
            self.assertEqual((self.preview()["gpu"], self.household.resolve(name)), (gpu.name, gpu))
        self.assertEqual(set(map(self.household.resolve, ("", "attic/", "attic/cuda:2"))), {None})

    def test_a_choice_for_one_model_leaves_the_others_automatic(self):
        self.configure(model_routes=(("large_other.safetensors", "attic/GPU-1"),))
        self.assertEqual([self.run_image(), self.run_image(**OTHER_MODEL)], [HERE, ATTIC])
        shown = self.read_tab()["route"]
        self.assertEqual((shown["choice"], shown["is_for_model"]), ("attic/GPU-1", True))
        self.assertEqual(
            [each["label"] for each in shown["choices"]], ["Automatic", "This GPU only", "attic", "All together"]
        )

    def test_this_gpu_only_also_keeps_a_queue_here(self):
        self.configure(route="here")
        self.enqueue(self.prompts(3))
        self.reach_turn()
        self.step()
        self.assertEqual(self.list_sent(), [])
        self.assertEqual(self.read_tab()["note"], "Nothing is sampled ahead: you chose This GPU only.")

    def test_a_chosen_gpu_takes_a_whole_queue(self):
        self.configure(route="attic/GPU-1")
        self.enqueue(self.prompts(3))
        places = [self.run_image()]
        while self.queue:
            entry = self.queue.pop(0)
            if self.job is not None:
                self.finish_idle_job()
            places.append(self.run_image(entry.prompt, prompt_id=entry.id))
        self.assertEqual(places, [ATTIC] * 4)

    def test_a_chosen_pc_that_is_off_leaves_the_prompt_here_with_a_warning(self):
        self.configure(route="attic/GPU-1")
        self.household = NOBODY
        self.assertIn("You chose attic, but attic is unknown, paused", self.preview()["warning"])
        self.assertEqual(self.read_tab()["route"]["choices"][2]["label"], "attic (not connected)")
        self.assertEqual(self.run_image(), HERE)

    def test_the_setting_for_single_images_is_no_reason_for_a_queues_first_prompt(self):
        self.configure(shares_images=False)
        self.assertIn("Also share single images", self.reach_turn().reason)
        self.finish()
        self.enqueue(self.prompts(3))
        self.assertEqual(self.reach_turn().reason, "")

    def test_a_stored_false_keeps_single_images_here_unless_they_do_not_fit(self):
        self.configure(shares_images=False)
        self.expect_times(26, 4)
        self.assertEqual(self.run_image(), HERE)
        self.estimates = estimate(Estimate(0, obstacle="it needs 9 GiB"), 4)
        self.assertEqual(self.run_image(**OTHER_MODEL), ATTIC)


class Memory(Routes):
    def exhaust(self, obstacle="", node=""):
        """Returns the core's reply. If that is a route, the prompt restarts there."""
        reply = self.await_route(lambda waited: events.MemoryExhausted(obstacle, waited, node))
        if isinstance(reply, actions.RouteChosen):
            self.post(events.PromptRestarted(self.state.running.item, reply.route))
            self.await_turn()
        return reply

    def test_the_prompt_restarts_elsewhere_and_later_prompts_start_there(self):
        self.expect_times(8, 20)
        self.reach_turn()
        reply = self.exhaust()
        self.assertEqual((reply.route.place, self.finish()), (ATTIC, ATTIC))
        self.assertIn("run out of memory", self.read_tab()["records"][-1]["reason"])
        self.assertEqual([*self.run_images(2), self.run_image(**OTHER_MODEL)], [ATTIC, ATTIC, HERE])

    def test_a_second_run_does_not_time_all_gpus_together(self):
        self.estimates = estimate(8, Estimate(0, obstacle="it needs 9 GiB"), 20)
        self.reach_turn()
        self.assertEqual(self.exhaust().route.place, TOGETHER)
        with mock.patch.object(route_times, "record_total") as record_total:
            self.finish()
        record_total.assert_not_called()

    def test_one_failure_is_tried_again_later_and_two_are_final(self):
        self.expect_times(8, 20)
        for _ in range(2):
            self.assertEqual(self.reach_turn().place, HERE)
            self.exhaust()
            self.finish()
            self.wait(700)
        self.restart()
        self.tick()
        self.assertEqual(self.run_image(), ATTIC)
        self.assertIn("run out of memory", self.read_tab()["returned"][0], "the tab shows its button with this")
        self.report(events.RetryRequested())
        self.assertEqual(self.run_image(), HERE)

    def test_a_need_that_is_only_forecast_does_not_repeat_a_failing_route(self):
        self.estimates = estimate(Estimate(0, obstacle="it needs 9 GiB"), 20, Estimate(0, obstacle="it needs 9 GiB"))
        self.assertEqual(self.reach_turn().place, ATTIC)
        self.end(fallback_reason="attic failed")
        self.assertEqual(self.run_image(), HERE)

    def test_if_nothing_fits_the_error_says_what_would(self):
        too_large = Estimate(0, obstacle="it needs 30 GiB")
        self.estimates = estimate(too_large, too_large, too_large, advice="A GPU with 32 GiB would fit it.")
        self.assertEqual(self.reach_turn().place, HERE, "the forecast may be wrong")
        self.assertIn("32 GiB would fit", self.exhaust().text)

    def test_a_node_that_cannot_start_again_names_the_next_prompts_gpu(self):
        self.reach_turn()
        self.assertRegex(
            self.exhaust("it passes its model on").text, "passes its model on. The next one starts on attic"
        )
        self.end(is_success=False)
        self.assertEqual(self.run_image(), ATTIC)

    def test_no_route_takes_a_node_that_runs_only_in_comfyui(self):
        self.reach_turn()
        self.assertIn("node save (Save) runs only in ComfyUI", self.exhaust(node="save").text)

    def test_a_model_beyond_each_pc_is_split_and_waits_for_a_lost_pc(self):
        too_large = Estimate(0, obstacle="it needs 60 GiB")
        self.estimates = estimate(too_large, too_large, 30, exceeds_ram=True)
        self.assertEqual(self.run_image(), TOGETHER)
        self.household = NOBODY
        self.estimates = estimate(too_large, None, exceeds_ram=True)
        self.tick()
        route = self.reach_turn()
        self.assertEqual((route.place, route.is_required), (TOGETHER, True))

    def test_a_prompt_with_a_remote_file_waits_for_that_pc_even_with_this_gpu_only(self):
        make = self.plans._make
        remote = {"large.safetensors": ("attic",)}
        self.plans._make = lambda *given: dataclasses.replace(make(*given), remote_files=remote)
        self.configure(route="here")
        self.assertEqual(self.preview()["reason"], "large.safetensors is only on attic.")
        self.assertEqual(self.reach_turn().place, ATTIC)
        self.household = NOBODY
        self.tick()
        self.end(is_success=False)
        self.assertEqual(self.preview()["headline"], "Waits for attic")
        route = self.reach_turn()
        self.assertEqual((route.is_required, self.household.list_excludes(route.gpu)), (True, ("den",)))


class RestartBesideGuest(Routes):
    GPU_FIELDS = {"accepts_guests": True, "allows_all_nodes": True}
    PATCHED = {"patch": node("AllowedPatch", model=["model", 0]), "sampler": sampler(model=["patch", 0])}

    def restart_prompt(self, **changes):
        self.assertEqual(self.reach_turn(**changes).place, HERE)
        reply = self.await_route(lambda waited: events.MemoryExhausted("", waited))
        self.post(events.PromptRestarted(self.state.running.item, reply.route))
        return reply.route

    def test_the_guest_goes_before_a_split_model(self):
        self.assertIs(self.restart_prompt().engine, Engine.COMFYUI)
        self.await_turn()
        self.assertEqual((self.state.running.job.gpu, self.finish()), (ATTIC, ATTIC))

    def test_a_split_model_follows_if_the_guests_job_fails(self):
        self.restart_prompt()
        self.post(events.TurnReached())
        self.end_job(KERNEL_ERROR)
        self.assertIs(self.ask(events.TurnReached(), actions.Decision).choice, actions.Choice.COMPUTE)
        placement = self.ask(events.PlacementAsked(), actions.Placed).placement
        self.assertEqual((placement.gpu, placement.engine), (ATTIC, Engine.AGENT))

    def test_no_agent_repeats_a_changing_patch_after_the_guests_job_has_failed(self):
        kind = NodeClass(("MODEL",), is_for_consenting_guests=True, may_change=True)
        self.enterContext(mock.patch.dict(CLASSES, AllowedPatch=kind))
        self.assertIs(self.restart_prompt(**self.PATCHED).engine, Engine.COMFYUI)
        while self.ask(events.TurnReached(), actions.Decision).choice is actions.Choice.WAIT:
            self.wait(0.25)
            self.make_ready()
            if self.job is not None:
                self.end_job(KERNEL_ERROR)
        self.assertTrue(self.list_sent(Purpose.ROUTED))
        self.assertIsNone(self.ask(events.PlacementAsked(), actions.Placed).placement)


class InterruptedGuest(Routes):
    GPU_FIELDS = {"accepts_guests": True}

    def test_a_prompt_that_only_a_guest_can_compute_gets_one_more_job(self):
        make = self.plans._make
        self.plans._make = lambda *given: dataclasses.replace(
            make(*given), remote_files={"large.safetensors": (ATTIC,)}
        )
        self.take_prompt(self.prompt(1))
        for _ in range(3):
            self.ask(events.TurnReached(), actions.Decision)
            self.tick()
            if self.job is not None:
                self.end_job(Failure("connection", "the cluster needs that GPU for other work", ""))
        self.assertEqual(len(self.list_sent(Purpose.ROUTED)), 2)


class PickedImages(Routes):
    def make_on_attic(self):
        """Returns a prompt that attic has made, although it is slower. ComfyUI's cache has dropped it since."""
        self.expect_times(8, 20)
        self.configure(route="attic")
        picked = self.prompt(1)
        self.run_image(picked)
        self.saved = {"extra_pnginfo": {"workflow": {"extra": {origins.STAMP_KEY: self.stamps}}}}
        self.configure()
        self.assertEqual(self.run_image(), HERE)
        return picked

    def add_upscaler(self, picked):
        return {
            **picked,
            "up": node("VAEEncode", pixels=["decode", 0], vae=["vae", 0]),
            "save": node("Save", images=["up", 0]),
        }

    def test_a_sampling_returns_to_its_gpu_also_after_a_restart(self):
        picked = self.make_on_attic()
        self.assertEqual(self.run_image(self.add_upscaler(picked)), ATTIC)
        self.assertEqual(
            self.history["samplers"], {"sampler": {"route": "elsewhere", "gpus": [ATTIC], "engine": "agent"}}
        )
        self.restart()
        self.post(events.SettingsRead(self.settings))
        question = events.RouteAsked(self.find_item(Entry(0, "1", dict(picked), {}, ["save"])))
        self.assertFalse(self.ask(question, actions.RouteChosen).is_final, "attic is not listed yet")
        self.tick()
        self.assertEqual([self.run_image(dict(picked)), self.run_image()], [ATTIC, HERE])

    def test_an_agents_image_returns_as_a_split_model_although_its_gpu_has_a_worker_now(self):
        picked = self.make_on_attic()
        self.household = Household((make_gpu(key="attic/GPU-1"),))
        self.tick()
        self.finish_idle_job()
        self.enqueue([dict(picked)])
        self.run_image()
        entry = self.queue.pop()
        self.take_prompt(entry.prompt, entry.id)
        self.assertIs(self.ask(events.TurnReached(), actions.Decision).choice, actions.Choice.COMPUTE)
        placed = self.ask(events.PlacementAsked(), actions.Placed)
        self.assertEqual((placed.placement.gpu, placed.placement.engine), (ATTIC, Engine.AGENT))
        self.assertEqual(placed.route.warning, "")
        self.assertEqual([job.purpose for job in self.list_sent()], [Purpose.WARM_UP])

    def test_a_second_sampler_returns_here_and_leaves_the_cached_first_one_alone(self):
        picked = self.make_on_attic()
        self.run_image(dict(picked))
        for seed in (7, 8, 7):
            second = sampler(seed=seed, latent_image=["sampler", 0])
            decode = node("VAEDecode", samples=["second", 0], vae=["vae", 0])
            route = self.reach_turn({**picked, "second": second, "decode": decode})
            self.assertEqual((route.place, self.chosen.discards_cache), (HERE, False))
            self.post(events.SamplingEnded("second", HERE, Engine.COMFYUI))
            self.end()

    def test_an_image_that_comfyui_has_finished_after_a_failure_cannot_be_promised(self):
        picked = self.prompt(1)
        self.reach_turn(picked)
        self.post(events.SamplingEnded("sampler", HERE, Engine.AGENT))
        self.end(fallback_reason="attic failed")
        self.run_image()
        self.assertEqual(self.run_image(dict(picked)), HERE)
        self.assertIn("after another GPU had failed", self.history["warning"])

    def test_a_sampling_that_the_cache_has_evicted_unnoticed_keeps_its_origin(self):
        self.household = Household((make_gpu(key="attic/GPU-1", accepts_guests=True),))
        self.expect_times(26, 4)
        self.tick()
        picked = self.prompt(1)
        self.assertEqual([self.run_image(picked), self.run_image(self.add_upscaler(picked))], [ATTIC, HERE])
        self.assertIn("may differ from the earlier one, which attic made", self.history["warning"])
        self.assertEqual((self.run_image(dict(picked)), self.chosen.discards_cache), (ATTIC, True))

    def test_a_queued_repetition_gets_no_job_on_another_gpu(self):
        self.household = Household((make_gpu(),))
        self.tick()
        picked = self.prompt(1)
        self.run_image(picked)
        self.finish_idle_job()
        self.run_image()
        self.enqueue([dict(picked), self.prompt(2)])
        self.reach_turn()
        self.step()
        self.assertEqual(self.list_started(), ["2"])

    def test_the_menu_overrides_the_origin_and_the_cached_result(self):
        picked = self.make_on_attic()
        self.configure(route="here")
        self.assertEqual((self.run_image(dict(picked)), self.chosen.discards_cache), (HERE, True))
        self.assertEqual((self.run_image(dict(picked)), self.chosen.discards_cache), (HERE, False))

    def test_an_absent_gpu_is_named_and_gets_the_image_back_when_it_returns(self):
        picked = self.make_on_attic()
        present = self.household
        self.household = NOBODY
        self.tick()
        self.assertEqual(self.run_image(dict(picked)), HERE)
        self.assertRegex(self.history["warning"], "may differ .* attic made: attic is unknown")
        self.assertIn("may differ", self.read_tab()["note"])
        self.household = present
        self.tick()
        self.assertEqual((self.run_image(dict(picked)), self.chosen.discards_cache), (ATTIC, True))

    def test_a_saved_image_returns_by_its_id_which_names_no_pc(self):
        picked = self.make_on_attic()
        self.assertNotRegex(json.dumps(self.saved), "attic|GPU|salt")
        self.configure(route="here")
        self.run_image(dict(picked))
        self.configure()
        self.run_image()
        self.assertEqual(self.run_image(dict(picked), extra_data=self.saved), ATTIC)

    def test_two_images_of_one_gpu_have_different_ids(self):
        self.run_image()
        first = set(self.stamps.values())
        self.run_image()
        self.assertTrue(first and first.isdisjoint(self.stamps.values()))

    def test_an_image_of_a_strangers_household_runs_with_a_warning(self):
        picked = self.make_on_attic()
        saved = self.saved
        self.setUp()
        self.assertEqual(self.run_image(dict(picked), extra_data=saved), HERE)
        self.assertIn("outside this household", self.history["warning"])
        for extra in (None, [], {origins.STAMP_KEY: 7}, {origins.STAMP_KEY: {"": []}}):
            self.assertEqual(self.run_image(extra_data={"extra_pnginfo": {"workflow": {"extra": extra}}}), HERE)


class Storage(unittest.TestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))

    def test_an_input_file_is_known_by_its_content(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch("folder_paths.get_input_directory", return_value=folder))
        digests = []
        for time, content in enumerate((b"cat", b"dog", b"cat")):
            with open(os.path.join(folder, "a.png"), "wb") as file:
                file.write(content)
            os.utime(file.name, (time, time))
            digests.append(input_files.digest(node("LoadImage", image="a.png [input]", mode="\0")))
        self.assertEqual((digests[0], len(set(digests))), (digests[2], 2))
        self.assertEqual(input_files.digest(node("LoadImage", image="missing.png", folder="")), "")

    def test_origins_survive_and_a_damaged_file_gives_a_new_salt(self):
        stored = StoredOrigins("salt", {"a": origins.LOCAL, "b": Origin("attic/GPU-1", ATTIC, Engine.AGENT)})
        stored_origins.write(stored)
        self.assertEqual(stored_origins.read(), stored)
        for text in ("", "[]", '{"version": 2}', '{"version": 1, "salt": "", "origins": [], "samplings": {"a": 3}}'):
            with open(stored_origins.FILE.path, "w", encoding="utf-8") as file:
                file.write(text)
            with self.assertLogs("distorch", "WARNING"):
                read = stored_origins.read()
            self.assertEqual((len(read.salt), read.by_sampling), (32, {}))
