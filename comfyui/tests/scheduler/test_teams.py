# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Single prompts whose forwards ComfyUI divides by tokens with the children in its PC."""

import dataclasses
import math
import unittest
from unittest import mock

from prompts import sampler
from scripted import NO_RAM, Script, make_gpu
from simulation.household import GPU, OWN_GPU, Household, Model, Prompt
from simulation.world import World

from comfyui.executor.driver import stored_origins
from comfyui.scheduler import actions, events, gpus
from comfyui.scheduler.actions import Choice
from comfyui.scheduler.placement import division, origins
from comfyui.scheduler.placement.division import Partner, Team
from comfyui.scheduler.placement.routes import Engine
from comfyui.scheduler.reasons import Reason
from comfyui.scheduler.timing.estimates import Estimate, Estimates
from comfyui.scheduler.timing.forecast import HERE
from comfyui.scheduler.timing.pace import Change
from comfyui.scheduler.view import route_view
from comfyui.scheduler.workers.job import Purpose

RTX_3060 = 2.6  # Its slowdown beside an RTX 3090, whose times the models have.
Z_IMAGE = Model("Z-Image", steps=8, step_seconds=1.02, head_seconds=0.2, tail_seconds=0.3, has_tokens=True)
KLEIN = Z_IMAGE._replace(name="klein", steps=4, step_seconds=0.66)
FLUX = Z_IMAGE._replace(name="FLUX", steps=20, step_seconds=1.32)
QWEN = Z_IMAGE._replace(name="Qwen-Image", step_seconds=2.5)
WAN = Model("WAN", steps=4, step_seconds=30.8, head_seconds=1.0, tail_seconds=6.3, has_tokens=True, frames=81)
LTX = WAN._replace(name="LTX-2", steps=11, step_seconds=4.2)
GUIDED = FLUX._replace(name="guided", step_seconds=2.0, forwards_per_step=2)


class Forecast(unittest.TestCase):
    def test_shares_follow_the_speeds(self):
        for slowdowns, percents in (
            ([1], [50]),
            ([1, 1], [33, 33]),
            ([1, 1, 1], [25] * 3),
            ([2.6], [27]),
            ([0.5], [66]),
        ):
            self.assertEqual(division.share_tokens(slowdowns), percents)

    def test_a_forward_takes_about_as_long_as_its_operations_and_bytes_suggest(self):
        for whole, slowdowns, counted in ((1.02, [1], 0.63), (1.02, [1, 1, 1], 0.45), (30.8, [2.6], 23.6)):
            self.assertAlmostEqual(division.forecast_forward(whole, slowdowns) / counted, 1, delta=0.03)

    def test_two_pairs_are_fastest_only_if_they_get_equally_many_rows(self):
        for forwards, group_count in ((1, 1), (2, 2), (3, 1), (4, 2)):
            seconds = {count: division.forecast_step(10.0, forwards, [1] * 3, count, [0] * 4) for count in (1, 2)}
            self.assertEqual(min(seconds, key=seconds.get), group_count, forwards)

    def test_each_group_has_its_own_slots(self):
        def forecast(*rates):
            return division.forecast_step(10.0, 2, [1, 2, 2], 2, rates)

        self.assertEqual(forecast(0, 6e9, 0, 0), forecast(0, 0, 0, 0))
        self.assertGreater(forecast(0, 0, 0, 6e9), forecast(0, 0, 0, 0))

    def test_a_group_rounds_like_its_leader_only_if_both_are_equal_to_comfyuis_gpu(self):
        for flags, fractions in (("===", [0, 0]), ("/==", [0.25, 0]), ("=/=", [0, 0.5]), ("=//", [0, 0.5])):
            team = Team(tuple(Partner("", "", share, flag == "=") for share, flag in zip((15, 20, 20), flags)))
            self.assertEqual(list(map(team.find_unequal_fraction, team.list_groups())), fractions)


class Origins(unittest.TestCase):
    def test_a_team_is_stored_with_its_shares_and_the_names_of_absent_gpus(self):
        first, second = Partner("den/cuda:1", "den/GPU-1", 40, True), Partner("den/cuda:2", "den/GPU-2", 15, False)
        three = (second, first, Partner("den/cuda:3", "den/GPU-3", 20, True))
        for team in (Team((first,)), Team((first,), 1), Team((first, second), 1), Team(three, 1), Team(three, 2)):
            stored = origins.StoredOrigins("salt", {"digest": origins.make_shared_origin(team)})
            (origin,) = stored_origins.parse(stored_origins.format_content(stored)).by_sampling.values()
            self.assertEqual(origins.read_team(gpus.Household(), origin), team)
        self.assertEqual(origins.make_shared_origin(Team((first,)))[:2], ("+40=den/GPU-1", "this GPU with den/cuda:1"))
        self.assertEqual(origins.make_shared_origin(Team((first,), 1)).key, "#+40=den/GPU-1")

    def test_a_damaged_key_has_no_team(self):
        for key in ("#", "#+50=a\nb", "#+50=a\n+50=b", "##+50=a", "##+9=a\n+9=b", "###+9=a\n+9=b"):
            self.assertIsNone(origins.read_team(gpus.Household(), origins.Origin(key, "", Engine.COMFYUI)), key)


class Tokens(unittest.TestCase):
    def start(self, *slowdowns, is_local=True, slot_rate=0.0, **settings):
        """The first slowdown is that of ComfyUI's GPU."""
        fields = {"is_local": is_local, "slot_rate": slot_rate}
        others = [GPU(f"gpu {index}", each, **fields) for index, each in enumerate(slowdowns[1:], 1)]
        household = Household([GPU(OWN_GPU, slowdowns[0]), *others])
        household.settings = dataclasses.replace(household.settings, **settings)
        self.world = World(household)
        self.count = 0

    def run_image(self, model, **fields):
        """Returns the team of a single prompt."""
        self.count += 1
        self.prompt = Prompt(str(self.count), model, **fields)
        self.seconds = self.world.run_queue([self.prompt])
        self.history = route_view.describe_history(self.world.scheduler.state, self.prompt.id)
        self.world.wait(60)
        return self.world.executor.teams[self.prompt.id]

    def list_shares(self, model, **fields):
        team = self.run_image(model, **fields)
        return team and (team.divides_tokens, team.list_shares())

    def time_alone(self):
        household = self.world.household
        return household.time_work(household.gpus[0], self.prompt).seconds

    def announce(self, model, **fields):
        self.world.guess = Prompt("", model, seed="next", **fields)
        self.world.tick_soon()
        self.world.wait(1)
        return self.world.read_tab()["route"]["next"]

    def list_purposes(self):
        sent = (action.job for action in self.world.actions if isinstance(action, actions.SendJob))
        return [job.purpose for job in sent if not job.is_built_in]

    def test_equal_gpus_divide_each_template_with_long_steps_from_the_first_run(self):
        for slowdowns, shares in (([RTX_3060] * 2, (50, 50)), ([1, 1], (50, 50)), ([1] * 4, (25,) * 4)):
            for model in (FLUX, QWEN, WAN, LTX, *([Z_IMAGE, KLEIN] if RTX_3060 in slowdowns else [])):
                with self.subTest(slowdowns=slowdowns, model=model.name):
                    self.start(*slowdowns)
                    self.assertEqual(self.list_shares(model), (True, shares))
                    self.assertEqual(self.history["warning"], "", "the team has had the first step")
                    self.assertLess(self.seconds, model.load_seconds + 0.85 * self.time_alone())

    def test_short_steps_are_divided_once_comfyui_has_timed_their_kernels(self):
        fast = Z_IMAGE._replace(step_seconds=Z_IMAGE.step_seconds / division.MAX_KERNEL_SPEEDUP)
        for model, shares in ((Z_IMAGE, (True, (50, 50))), (fast, None)):
            self.start(1, 1)
            self.assertEqual([self.list_shares(model) for _ in range(2)], [None, shares])

    def test_a_slow_slot_divides_wan_but_not_z_image(self):
        self.start(1, 1, slot_rate=3.2e9)
        self.assertEqual([self.list_shares(model) for model in (Z_IMAGE, Z_IMAGE, WAN)], [None, None, (True, (50, 50))])

    def test_an_rtx_3090_with_a_3060_divides_wan_but_not_z_image(self):
        self.start(1, RTX_3060)
        self.assertEqual([self.list_shares(WAN), self.list_shares(Z_IMAGE)], [(True, (73, 27)), None])

    def test_a_much_faster_gpu_takes_a_short_prompt_alone_and_most_of_a_long_one(self):
        self.start(RTX_3060, 1)
        self.assertIsNone(self.run_image(Z_IMAGE))
        self.assertEqual(self.world.places[self.prompt.id], "gpu 1")
        self.assertEqual(self.list_shares(WAN), (True, (28, 72)))

    def test_a_further_gpu_joins_only_if_it_gains(self):
        for slowdowns, count in (((1, 1, 12), 1), ((1, 1, 2), 2), ((1,) * 6, 3)):
            self.start(*slowdowns)
            self.assertEqual(len(self.run_image(FLUX).partners), count, slowdowns)

    def test_two_conditions_are_rows_on_two_equal_gpus_tokens_on_three_and_both_on_four(self):
        for count, model, groups in (
            (2, GUIDED, [[0], [1]]),
            (3, GUIDED._replace(step_seconds=8.0), [[0, 1, 2]]),
            (4, GUIDED, [[0, 1], [2, 3]]),
            (4, FLUX, [[0, 1, 2, 3]]),
        ):
            self.start(*[1] * count)
            self.assertEqual(list(map(list, self.run_image(model).list_groups())), groups)

    def test_unequal_gpus_form_pairs_only_if_those_are_about_equally_fast(self):
        model = WAN._replace(forwards_per_step=2)
        for slowdowns, group_count, order in (((1, 1, 2, 2), 2, "213"), ((1, 2.5, 2.5, 2.5), 1, "123")):
            self.start(*slowdowns)
            team = self.run_image(model)
            self.assertEqual((team.group_count, team.list_gpus()), (group_count, [f"gpu {each}" for each in order]))

    def test_pairs_never_replace_rows_alone(self):
        for slot_rate, step_seconds in ((3.2e9, 4.0), (0.0, 1.0)):
            self.start(1, 1, 1, 1, slot_rate=slot_rate)
            model = GUIDED._replace(step_seconds=step_seconds)
            self.assertEqual([self.list_shares(model) for _ in range(2)], [(False, (50, 50))] * 2)

    def test_a_picked_image_gets_its_pairs_again(self):
        self.start(1, 1, 1, 1)
        self.assertEqual(self.announce(GUIDED)["headline"], "Runs on 4 GPUs")
        team = self.run_image(GUIDED)
        self.world.household.gpus[3].slowdown = 3.0
        self.run_image(GUIDED)
        self.assertEqual((self.run_image(GUIDED, seed="1"), team.group_count, self.history["warning"]), (team, 2, ""))

    def test_a_guest_a_unet_and_a_queue_without_idle_gpus_get_no_tokens(self):
        self.start(1, 1, is_local=False)
        self.assertIsNone(self.run_image(FLUX))
        self.start(1, 1)
        self.assertIsNone(self.run_image(FLUX._replace(has_tokens=False)))
        self.world.run_queue([Prompt(f"queued {number}", FLUX) for number in range(4)])
        self.assertNotIn(Purpose.ROWS, self.list_purposes())

    def test_without_the_setting_only_equal_gpus_divide_a_video(self):
        for answer in (None, False):
            self.start(1, 1, 1.2, divides_videos=answer)
            self.assertEqual(
                [self.run_image(model).list_gpus() for model in (WAN, FLUX)], [["gpu 1"], ["gpu 1", "gpu 2"]]
            )

    def test_the_tab_the_history_and_the_record_name_the_whole_team(self):
        names = ["this GPU", "gpu 1", "gpu 2"]
        self.start(1, 1, 1)
        shown = self.announce(FLUX)
        self.assertEqual((shown["gpus"], shown["headline"]), (names, "Runs on this GPU, gpu 1 and gpu 2"))
        self.run_image(FLUX)
        record = self.world.read_tab()["records"][-1]
        self.assertEqual(
            (record["gpus"], record["reason"]), (names, "gpu 1 and gpu 2 have computed a part of its steps")
        )
        self.assertEqual(self.history["samplers"]["sampler"], {"route": "together", "gpus": names, "engine": "comfyui"})

    def test_the_children_load_before_the_sampler_and_repeat_no_prompt_afterwards(self):
        self.start(1, 1, 1)
        self.run_image(WAN)
        self.assertEqual(self.list_purposes(), [Purpose.ROWS] * 2)
        self.announce(FLUX)
        self.world.wait(10)
        self.assertEqual(self.list_purposes()[2:], [Purpose.PRELOAD] * 2)

    def test_a_refusal_stops_only_the_tokens_of_that_workflow_and_size(self):
        model = GUIDED._replace(refusal="it has a cache")
        self.start(1, 1, 1, 1)
        self.assertIsNone(self.run_image(model))
        self.assertIn("cannot be divided by tokens: it has a cache", self.world.read_tab()["note"])
        self.world.wait(1800)
        self.assertEqual(self.list_shares(model), (False, (50, 50)))
        self.assertEqual(len(self.announce(model, megapixels=2.0)["gpus"]), 4)
        self.assertEqual(len(self.announce(FLUX)["gpus"]), 4)

    def test_the_route_says_why_a_refused_workflow_is_not_divided(self):
        model = FLUX._replace(refusal="it has a cache")
        self.start(1, 1)
        self.run_image(model)
        shown = self.announce(model)
        self.assertEqual(shown["gpus"], ["this GPU"])
        self.assertIn("it has a cache", shown["reason"])

    def test_a_refusal_offers_no_retry(self):
        self.start(1, 1)
        self.run_image(FLUX._replace(refusal="it has a cache"))
        self.assertEqual(self.world.read_tab()["returned"], [])

    def test_the_tab_offers_a_retry_after_a_slow_division(self):
        self.start(1, 1)
        with mock.patch("simulation.executor.Reason", TOKENS_REFUSED=lambda cause: Reason.TOKENS_TOO_SLOW()):
            self.run_image(FLUX._replace(refusal="the block check"))
        self.assertIsNone(self.run_image(FLUX))
        (notice,) = self.world.read_tab()["returned"]  # The tab shows its button with each of these.
        self.assertIn("was not faster", notice)
        self.world.post(events.RetryRequested())
        self.assertEqual(self.world.read_tab()["returned"], [])
        self.assertIsNotNone(self.run_image(FLUX))

    def test_a_picked_image_waits_for_its_team_and_keeps_its_shares(self):
        model = FLUX._replace(load_seconds=60.0)
        self.start(1, 1, 1.5)
        team = self.run_image(model)
        self.run_image(model)
        self.world.children.crash(self.world.find_gpu("gpu 2"))
        self.world.household.gpus[2].slowdown = 3.0
        self.assertEqual((self.run_image(model, seed="1"), self.history["warning"]), (team, ""))

    def test_a_late_child_joins_at_a_later_step_with_a_warning(self):
        model = FLUX._replace(load_seconds=15.0)
        self.start(1, 1)
        self.run_image(model)
        self.world.post(events.FreeRequested({"unload_models": True, "free_memory": True}))
        self.world.wait(5)
        self.assertTrue(self.run_image(model).partners[0].is_equal)
        self.assertIn("may not repeat", self.history["warning"])
        self.assertLess(self.seconds, self.time_alone())

    def test_a_long_prompt_starts_its_child_and_a_short_one_does_not_wait_for_that(self):
        for model, is_divided in ((WAN, True), (FLUX._replace(steps=65), True), (Z_IMAGE, False)):
            self.start(1, 1)
            self.run_image(model)
            self.world.rest()
            self.assertEqual(self.run_image(model) is not None, is_divided, model.name)

    def test_all_partners_drop_out_with_one_and_the_others_take_the_next_prompt(self):
        for fault in ("freeze", "crash"):
            self.start(1, 1, 1)
            self.run_image(FLUX)
            self.world.run_queue([Prompt(fault, FLUX)], stop_seconds=2.0)
            getattr(self.world.children, fault)(self.world.find_gpu("gpu 2"))
            self.world.wait(1.1 * self.time_alone())
            self.assertEqual(self.world.places.get(fault), HERE)
            self.assertIn("may not repeat", route_view.describe_history(self.world.scheduler.state, fault)["warning"])
            self.assertEqual(self.run_image(FLUX).list_gpus(), ["gpu 1"], fault)


class TwoSamplers(Script):
    """Two models of 65 s each, on three equal GPUs."""

    NAMES = ("den/cuda:1", "den/cuda:2")
    estimates = Estimates({place: Estimate(130.0) for place in (HERE, *NAMES)})

    def find_item(self, *args, **kwargs):
        item = super().find_item(*args, **kwargs)
        if not item.plan.has_tokens:
            item.plan = dataclasses.replace(item.plan, has_tokens=True)
        return item

    def setUp(self):
        super().setUp()
        listed = (make_gpu(name, is_local=True, uuid=name, equals_own=True) for name in self.NAMES)
        self.household = gpus.Household(tuple(listed))
        self.tick()
        for _ in self.NAMES:
            self.make_ready()
        second = sampler(seed=1, cfg=1.0, steps=2, latent_image=["sampler", 0], model=["lora", 0])
        inputs = {"model": ["model", 0], "clip": ["clip", 0], "lora_name": "a", "strength_model": 1.0}
        lora = {"class_type": "LoraLoader", "inputs": inputs}
        nodes = self.prompt(1, sampler=sampler(seed=1, cfg=1.0, steps=2), second=second, lora=lora)
        nodes["decode"]["inputs"]["samples"] = ["second", 0]
        self.take_prompt(nodes, "video", {})
        self.teams = dict(self.ask(events.PlacementAsked(), actions.Placed).teams)
        self.team = self.teams["sampler"]
        self.post(events.TurnPlaced())

    def list_jobs(self, purpose):
        return [each.job for each in self.list_actions(actions.SendJob) if each.job.purpose is purpose]

    def ask_for(self, node="sampler", index=0):
        return self.ask(events.RowsMissing(node, self.team, self.team.partners[index]), actions.Decision)

    def test_the_children_load_only_the_first_model_while_comfyui_encodes(self):
        self.tick()
        preloads = self.list_jobs(Purpose.PRELOAD)
        self.assertEqual([(job.gpu, len(job.cut.targets)) for job in preloads], [(name, 1) for name in self.NAMES])
        self.post(events.SharingBegan("sampler", self.team))
        for job in preloads:
            self.report(events.JobEnded(job.id))
        self.assertEqual([job.gpu for job in self.list_jobs(Purpose.ROWS)], list(self.NAMES))

    def test_no_child_makes_a_forward_to_warm_up(self):
        self.post(events.SharingBegan("sampler", self.team))
        for job in self.list_jobs(Purpose.PRELOAD):
            self.report(events.JobEnded(job.id))
        for job in self.list_jobs(Purpose.ROWS):
            job.pace.change = Change.FILES
        self.assertEqual([job.warms_up for job in self.list_jobs(Purpose.ROWS)], [False] * 2)

    def test_the_second_sampler_gets_its_jobs_as_soon_as_the_first_ones_have_ended(self):
        self.assertEqual(self.teams, dict.fromkeys(("sampler", "second"), self.team))
        self.post(events.SharingBegan("sampler", self.team))
        self.post(events.StepMade("sampler", 2, 2))
        self.post(events.SharingEnded(self.team))
        self.post(events.SharingBegan("second", self.team))
        self.assertEqual((self.ask_for("second").choice, self.ask_for("second").job), (Choice.WAIT, None))
        for job in self.list_jobs(Purpose.ROWS):
            self.report(events.JobEnded(job.id))
        later = self.list_jobs(Purpose.ROWS)[2:]
        self.assertEqual([job.cut.targets for job in later], [["second"]] * 2)
        self.assertEqual([self.ask_for("second", index).job for index in range(2)], later)

    def test_the_first_samplers_job_keeps_the_second_ones_lora_in_the_childs_cache(self):
        self.post(events.SharingBegan("sampler", self.team))
        for job in self.list_jobs(Purpose.PRELOAD):
            self.report(events.JobEnded(job.id))
        cut = self.list_jobs(Purpose.ROWS)[0].cut
        self.assertEqual((cut.targets, "lora" in cut.prompt, "second" in cut.prompt), (["sampler"], True, False))

    def test_a_long_first_sampler_does_not_count_as_silence_before_the_second(self):
        self.post(events.SharingBegan("sampler", self.team))
        self.now += 3600
        for job in self.list_jobs(Purpose.ROWS):
            self.report(events.JobActive(job.id))
        self.post(events.SharingEnded(self.team))
        self.post(events.SharingBegan("second", self.team))
        self.assertIs(self.ask_for("second").choice, Choice.WAIT)

    def test_low_ram_ends_no_child_between_the_samplers(self):
        self.post(events.SharingBegan("sampler", self.team))
        self.post(events.StepMade("sampler", 2, 2))
        self.post(events.SharingEnded(self.team))
        self.facts.update(is_ram_low=True, ram_shortage=NO_RAM)
        for job in self.list_jobs(Purpose.ROWS):
            self.report(events.JobEnded(job.id))
        self.assertEqual(self.list_actions(actions.StopChild), [])

    def test_the_wait_for_the_team_begins_when_comfyui_has_loaded_and_lasts_for_one_steps_gain(self):
        self.post(events.SharingBegan("sampler", self.team))
        self.now += 30
        self.assertIs(self.ask_for().choice, Choice.WAIT)
        self.now += 19
        self.assertIs(self.ask_for(index=1).choice, Choice.WAIT)
        self.now += 2
        decision = self.ask_for(index=1)
        self.assertEqual((decision.choice, decision.job.gpu), (Choice.COMPUTE, self.NAMES[1]))

    def test_the_first_step_waits_for_a_loading_child_but_not_for_a_silent_one(self):
        self.post(events.SharingBegan("sampler", self.team))
        for job in self.list_jobs(Purpose.PRELOAD):
            self.report(events.JobEnded(job.id))
        self.report(events.JobStepped(self.list_jobs(Purpose.ROWS)[0].id, "sampler", 1, 2))  # It is the greeting.
        for seconds, choice in ((60, Choice.WAIT), (600, Choice.COMPUTE)):
            self.now += seconds
            question = events.RowsMissing("sampler", self.team, self.team.partners[0], math.inf, seconds)
            self.assertIs(self.ask(question, actions.Decision).choice, choice)

    def test_slow_slots_end_the_division_for_the_second_sampler_too(self):
        self.post(events.SharingBegan("sampler", self.team))
        self.post(events.SharingEnded(self.team, Reason.TOKENS_TOO_SLOW()))
        self.post(events.SharingBegan("second", self.team))
        self.assertEqual(self.ask_for("second"), actions.Decision(Choice.COMPUTE, Reason.TOKENS_TOO_SLOW()))
        self.assertEqual(len(self.list_actions(actions.CancelJob)), 2)

    def test_comfyui_is_timed_after_a_refusal_of_the_first_divided_step(self):
        self.post(events.SharingBegan("sampler", self.team))
        self.ask_for()
        self.post(events.StepMade("sampler", 1, 8, ["this GPU"]))
        self.post(events.SharingEnded(self.team, Reason.TOKENS_TOO_SLOW()))
        for step in range(2, 6):
            self.now += 3
            self.post(events.StepMade("sampler", step, 8))
        state = self.scheduler.state
        self.assertEqual(state.forecast.step_seconds(state.running.item.plan), 3)

    def test_a_child_without_the_ram_for_the_models_ends_the_division_with_that_cause(self):
        self.refusals = [{"error": NO_RAM, "is_refused": True}]
        self.post(events.SharingBegan("sampler", self.team))
        decision = self.ask_for(index=1)
        self.assertEqual(decision.choice, Choice.COMPUTE)
        self.assertIn(NO_RAM, decision.reason)
