# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The routes of a video across PCs, and of single prompts that another GPU makes faster."""

import dataclasses
import unittest

import torch
from prompts import node, sampler

from comfyui.checks import rounding, verdict
from comfyui.comfy_internals.host import speed
from comfyui.executor.driver import stored_origins
from comfyui.prompts import sizes
from comfyui.prompts.sharing import Sharing
from comfyui.scheduler import actions, events
from comfyui.scheduler.options import Settings
from comfyui.scheduler.placement import routing, situations
from comfyui.scheduler.timing.estimates import TOGETHER, Estimate
from comfyui.scheduler.timing.forecast import HERE

from . import test_routes
from .test_routes import ATTIC, estimate

BOTH = (HERE, ATTIC)
TOO_LARGE = Estimate(0, obstacle="it is too large")


class Videos(test_routes.Routes):
    """Each prompt is a video."""

    SETTINGS = Settings(uses_other_gpus=True, route="automatic", divides_videos=True)
    shares = ""  # The cluster reports them for each sampling.

    def prompt(self, seed, **changes):
        latent = node("VAEEncode", width=832, height=480, length=81)
        nodes = {"latent": latent, "sampler": sampler(seed=seed, cfg=1.0, latent_image=["latent", 0])}
        return super().prompt(seed, **{**nodes, **changes})

    def post(self, event):
        if isinstance(event, events.SamplingEnded) and event.place == TOGETHER:
            event = dataclasses.replace(event, shares=self.shares)
        return super().post(event)


class VideoRoutes(Videos):
    def place_next(self):
        """Begins a video on all GPUs together, and returns how they share it."""
        self.assertEqual(self.reach_turn().place, TOGETHER)
        return self.ask(events.PlacementAsked(None, self.household), actions.Placed).placement.sharing

    def read_offer(self):
        self.preview()
        return self.read_tab()["route"]["offers_together"]

    def test_automatic_only_offers_all_together_until_the_user_has_chosen_it(self):
        self.estimates = estimate(140, 400, Estimate(120, members=BOTH))
        self.seconds[HERE] = 140
        self.assertTrue(self.read_offer())
        self.assertEqual(self.run_images(2), [HERE, HERE])
        self.assertTrue(self.read_offer())
        self.configure(route="together")
        self.assertFalse(self.read_offer())
        self.assertEqual(self.place_next(), Sharing(mixes_numerics=True, has_single_forwards=True))

    def test_there_is_no_offer_without_a_clear_gain_or_without_a_second_pc(self):
        for here, together in (
            (56, Estimate(48, members=BOTH)),
            (140, Estimate(70, members=(HERE,))),
            (140, TOO_LARGE),
        ):
            self.setUp()
            self.estimates = estimate(here, 400, together)
            self.assertFalse(self.read_offer(), together)

    def test_a_measurement_without_a_gain_ends_the_offer(self):
        self.estimates = estimate(140, 400, Estimate(70, members=BOTH))
        self.seconds[TOGETHER] = 141
        self.configure(route="together")
        self.run_images(2)
        self.configure(route="automatic")
        self.assertFalse(self.read_offer())

    def test_an_existing_setup_is_asked_once(self):
        for answer in (None, False, True):
            self.configure(divides_videos=answer)
            self.preview()
            self.assertEqual(self.read_tab()["route"]["asks_about_videos"], answer is None)

    def test_a_video_that_fits_no_gpu_is_a_split_model_that_mixes_gpus_only_with_the_setting(self):
        for answer in (None, False, True):
            self.setUp()
            self.configure(divides_videos=answer)
            self.estimates = estimate(TOO_LARGE, TOO_LARGE, 70)
            self.assertEqual(self.place_next(), Sharing(mixes_numerics=bool(answer), has_single_forwards=True))

    def make_picked_video(self):
        self.shares = "den/cuda:0 0.7000 0.0000, attic/cuda:0 0.3000 0.0000"
        self.configure(route="together")
        self.run_image(picked := self.prompt(1))
        self.configure(route="automatic")
        self.assertEqual(self.history["samplers"]["sampler"]["shares"], self.shares)
        return picked

    def test_the_shares_are_stored_and_other_ones_give_a_warning(self):
        picked = self.make_picked_video()
        stored = self.list_actions(actions.SaveOrigins)[-1].origins
        self.assertEqual(stored_origins.parse(stored_origins.format_content(stored)), stored)
        for shares, is_warned in ((self.shares, False), ("den/cuda:0 0.6000 0.0000, attic/cuda:0 0.4000 0.0000", True)):
            self.run_image()
            self.shares = shares
            self.assertEqual(self.run_image(picked), TOGETHER)
            self.assertEqual("divided it differently" in self.history["warning"], is_warned, self.history)

    def test_a_video_with_the_stored_engine_video_returns_to_all_gpus_with_a_warning(self):
        picked = self.make_picked_video()
        content = stored_origins.format_content(self.list_actions(actions.SaveOrigins)[-1].origins)
        content["origins"] = [[key, name, "video", *rest] for key, name, _, *rest in content["origins"]]
        self.actions.append(actions.SaveOrigins(stored_origins.parse(content)))
        self.restart()
        self.tick()
        self.assertEqual(self.run_image(picked), TOGETHER)
        self.assertIn("may differ from the earlier one", self.history["warning"])


class Speed(Videos):
    """A job's prompt also waits for its first report, in polls of 0.25 s."""

    GPU_FIELDS = {"accepts_guests": True}

    def test_an_agent_is_cold_again_after_its_idle_timeout(self):
        self.estimates = estimate(8, 8, Estimate(2, load_seconds=12))
        self.configure(route="together")
        self.seconds[TOGETHER] = 2
        self.assertEqual(self.run_images(2), [TOGETHER] * 2)
        for seconds, setup_seconds in ((599, 0), (2, 12)):
            self.wait(seconds)
            timing = situations.describe(self.state, self.state.latest).options[TOGETHER].timing
            self.assertEqual(timing.setup_seconds, setup_seconds)

    def test_only_two_measurements_give_a_ratio(self):
        self.expect_times(24, 4)
        self.configure(route="here")
        self.run_images(2)
        self.configure()
        self.assertEqual(self.preview()["reason"], "attic is expected to be faster.")
        self.run_images(2)
        self.assertEqual(self.preview()["reason"], "attic is about 5.3 times as fast.")

    def test_the_route_does_not_alternate_around_its_threshold(self):
        self.expect_times(10, 7.5)
        places = []
        for seconds in (7.5, 8.5, 8.5, 7.5, 9, 9, 7.5):
            self.seconds[ATTIC] = seconds
            places.append(self.run_image())
        self.assertEqual(places, [ATTIC] * 7)

    def test_the_tab_shows_the_route_and_both_times_before_run(self):
        self.expect_times(24, 3.5)
        shown = self.preview()
        self.assertEqual((shown["route"], shown["headline"], shown["is_preview"]), ("elsewhere", "Runs on attic", True))
        expected = [("On attic", 3.5, False), ("On this GPU", 24, False)]
        self.assertEqual([tuple(row.values()) for row in shown["times"]], expected)
        self.assertEqual(self.list_sent(), [], "a preview starts no job")
        self.seconds[ATTIC] = 4
        self.run_images(2)
        self.assertEqual(self.preview()["times"][0], {"label": "On attic", "seconds": 4.25, "is_measured": True})

    def test_a_gpu_that_computes_nothing_is_not_named(self):
        self.configure(route="together")
        self.expect_times(8, 8, 4)
        for _ in range(3):
            self.assertEqual(self.reach_turn().place, TOGETHER)
            self.post(events.StepMade("sampler", 1, 4, gpus=["den"]))
            self.assertEqual(list(self.read_tab()["activities"]), [HERE])
            self.finish()
            self.assertEqual(self.history["samplers"]["sampler"]["gpus"], ["this GPU"])

    def test_the_first_prompt_of_an_announced_queue_is_no_single_image(self):
        for seconds, expected in ((1, HERE), (routing.ANNOUNCEMENT_SECONDS + 1, ATTIC)):
            self.setUp()
            self.expect_times(8, 5)
            self.post(events.QueueAnnounced(8))
            self.wait(seconds)
            self.assertEqual(self.reach_turn().place, expected, seconds)

    def test_an_announcement_counts_once(self):
        self.expect_times(8, 5)
        self.post(events.QueueAnnounced(8))
        self.assertEqual(self.reach_turn().place, HERE)
        self.assertEqual(self.state.routing.count_waiting(self.state.now, 0), 0)

    def test_the_counted_forwards_are_forecast(self):
        self.configure(allows_direct_jobs=False)  # A worker would share the steps instead.
        self.reach_turn()
        self.post(events.ForwardsCounted(4))
        self.finish()
        self.run_image()
        self.assertEqual(self.list_actions(actions.ReadEstimates)[-1].subject.forwards_per_step, 4)


class Rules(unittest.TestCase):
    def test_a_latent_with_a_length_other_than_one_is_a_video(self):
        for length, expected in ((81, True), (["computed", 0], True), (1, False)):
            latent = node("EmptyVideo", width=64, height=64, length=length)
            prompt = {
                "computed": node("Math"),
                "latent": latent,
                "sampler": node("KSampler", latent_image=["latent", 0]),
            }
            self.assertEqual(sizes.has_video(prompt, ["sampler"]), expected, length)

    def test_the_frames_of_a_video_are_one_and_a_part_of_a_batch_is_none(self):
        for source, expected in ((node("LoadVideo", video="a.mp4"), True), (node("ImageFromBatch", length=2), False)):
            latent = node("VAEEncode", pixels=["source", 0])
            prompt = {"source": source, "latent": latent, "sampler": node("KSampler", latent_image=["latent", 0])}
            self.assertEqual(sizes.has_video(prompt, ["sampler"]), expected, source)

    def test_a_video_does_not_hide_the_error_of_its_sound(self):
        x = torch.zeros(1, 1, 1000)
        expected = torch.ones(1, 1, 1000)
        found = torch.cat([expected[..., :990], -expected[..., 990:]], -1)
        self.assertAlmostEqual(verdict.measure_error(x, [expected], [found]), 0.2)
        self.assertAlmostEqual(verdict.measure_parts(x, [expected], [found], [(1, 10, 99), (1, 10)]), 2.0)

    def test_a_substituted_attention_kernel_is_named(self):
        for kernels, expected in (("+attention=int8/tokens2", "kernel int8 for"), ("/tokens2", "instead of")):
            note = speed.describe_substitution([speed.SAGE], f"torch/2.9/sm_86/f16{kernels}")
            self.assertRegex(note, f"{expected} .*SageAttention")
        self.assertEqual(speed.describe_substitution([], "torch/2.9/sm_86/f16+attention=int8"), "")

    def test_the_limit_follows_the_data_types_and_kernels(self):
        sides = (
            rounding.Arithmetic(),
            rounding.Arithmetic(quantises_attention=True),
            rounding.Arithmetic(is_bf16=True),
        )
        limits = [rounding.find_limit(40, rounding.Arithmetic(), each) for each in sides]
        self.assertEqual([round(limit, 3) for limit in limits], [0.015, 0.064, 0.086])
        coarsest = rounding.Arithmetic(True, True, True)
        self.assertEqual(rounding.find_limit(1000, coarsest, coarsest), rounding.MAX_LIMIT)
