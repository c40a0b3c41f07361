# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When Automatic gives a video to all GPUs together."""

import dataclasses
import unittest
from unittest import mock

import torch
from prompts import node, pure, sampler
from simulation import workflows
from simulation.household import GPU, OWN_GPU, VARIANTS, Household, Model, Prompt
from simulation.world import World

from comfyui.checks import rounding, verdict
from comfyui.comfy_internals.host import speed
from comfyui.executor import substitution
from comfyui.executor.driver import stored_origins
from comfyui.prompts import sizes
from comfyui.prompts.sharing import Sharing
from comfyui.scheduler import actions, events
from comfyui.scheduler.options import Settings
from comfyui.scheduler.placement import routing, situations
from comfyui.scheduler.placement.routes import GroupDoubt
from comfyui.scheduler.timing.estimates import TOGETHER, Estimate, Estimates
from comfyui.scheduler.timing.forecast import HERE
from comfyui.workers.planning.plans import Entry

from . import test_routes
from .test_routes import ATTIC, OTHER_MODEL, estimate


class Videos(test_routes.Routes):
    """Each prompt is a video."""

    SETTINGS = Settings(uses_other_gpus=True, route="automatic", divides_videos=True)
    doubt = None  # The result of the driver's check.
    shares = ""  # The cluster reports them for each sampling.

    def prompt(self, seed, **changes):
        latent = node("VAEEncode", width=832, height=480, length=81)
        nodes = {"latent": latent, "sampler": sampler(seed=seed, cfg=1.0, latent_image=["latent", 0])}
        return super().prompt(seed, **{**nodes, **changes})

    def post(self, event):
        if isinstance(event, (events.Tick, events.RouteAsked)) and self.settings is not None:
            event = dataclasses.replace(event, group_doubts=mock.Mock(get=lambda *_: self.doubt))
        elif isinstance(event, events.SamplingEnded) and event.place == TOGETHER:
            event = dataclasses.replace(event, shares=self.shares)
        return super().post(event)


class VideoRoutes(Videos):
    def place_next(self):
        """Begins a video on all GPUs together, and returns how they share it."""
        self.assertEqual(self.reach_turn().place, TOGETHER)
        self.placement = self.ask(events.PlacementAsked(None, self.household), actions.Placed).placement
        return self.placement.sharing

    def test_the_first_video_is_timed_here_and_a_gain_of_a_sixth_moves_the_next(self):
        self.expect_times(140, 400, 120)
        self.assertEqual(self.run_images(2), [HERE, TOGETHER])
        self.assertEqual(self.history["samplers"]["sampler"]["engine"], "video")
        self.assertEqual({read.subject.numerics for read in self.list_actions(actions.ReadEstimates)}, {"tokens"})

    def test_the_same_gain_moves_no_video_unless_it_saves_ten_seconds(self):
        self.expect_times(56, 400, 48)
        self.assertEqual(self.run_images(2), [HERE, HERE])

    def test_an_existing_setup_is_asked_once_and_mixes_nothing_until_it_agrees(self):
        self.configure(divides_videos=None)
        self.expect_times(140, 400, 70)
        self.run_image()
        self.assertTrue(self.read_tab()["route"]["asks_about_videos"])
        self.assertEqual(self.place_next().numerics, "")
        self.finish()
        self.configure(divides_videos=False)
        self.tick()
        self.assertFalse(self.read_tab()["route"]["asks_about_videos"])
        self.assertEqual({read.subject.numerics for read in self.list_actions(actions.ReadEstimates)}, {""})

    def test_only_the_diffusion_model_moves_and_gets_no_idle_replica(self):
        self.expect_times(140, 400, 70)
        self.run_image()
        self.assertEqual(self.place_next(), Sharing("tokens", keeps_parts=True, has_single_forwards=True))
        item = self.state.running.item
        nodes = substitution.substitute(item.prompt, item.plan, self.placement, (), 0).nodes
        replaced = {
            name: value["inputs"] for name, value in nodes.items() if value["class_type"].startswith("Distorch")
        }
        self.assertEqual((replaced.keys(), item.plan.split.moves.keys()), ({"model"}, {"model", "clip", "vae"}))
        self.assertTrue(replaced["model"]["mixes_tokens"] and replaced["model"]["has_single_forwards"])

    def test_without_a_comparison_the_tab_only_offers_the_route(self):
        self.doubt = GroupDoubt("large.safetensors")
        self.expect_times(140, 400, 70)
        self.assertEqual(self.run_images(2), [HERE, HERE])
        self.assertIn("All together", self.preview()["reason"])
        self.configure(route="together")
        self.assertEqual(self.run_image(), TOGETHER)

    def test_one_video_that_is_no_faster_keeps_the_later_ones_here(self):
        self.expect_times(140, 400, 70)
        self.seconds[TOGETHER] = 141
        self.assertEqual(self.run_images(4), [HERE, TOGETHER, HERE, HERE])

    def test_a_small_miss_of_the_forecast_can_be_undone_too(self):
        self.expect_times(140, 400, 118)
        self.seconds[TOGETHER] = 145
        self.assertEqual(self.run_images(3), [HERE, TOGETHER, HERE])
        self.assertIn("slower than expected", " ".join(self.read_tab()["returned"]))

    def test_the_tab_says_why_no_step_can_be_kept(self):
        self.doubt = GroupDoubt("large.safetensors", obstacle="the latent has more than 32 MiB")
        self.expect_times(140, 400, 70)
        self.assertEqual(self.run_images(2), [HERE, HERE])
        self.assertIn("because the latent has more than 32 MiB", self.preview()["reason"])

    def test_the_shares_are_stored_and_other_ones_give_a_warning(self):
        self.expect_times(140, 400, 70)
        self.run_image()
        self.shares = "den/cuda:0 0.7000 0.0000, attic/cuda:0 0.3000 0.0000"
        picked = self.prompt(1)
        self.run_image(picked)
        self.assertEqual(self.history["samplers"]["sampler"]["shares"], self.shares)
        stored = self.list_actions(actions.SaveOrigins)[-1].origins
        self.assertEqual(stored_origins.parse(stored_origins.format_content(stored)), stored)
        for shares, is_warned in ((self.shares, False), ("den/cuda:0 0.6000 0.0000, attic/cuda:0 0.4000 0.0000", True)):
            self.run_image()
            self.shares = shares
            self.assertEqual(self.run_image(picked), TOGETHER)
            self.assertEqual("divided it differently" in self.history["warning"], is_warned, self.history)


class Speed(Videos):
    """A job's prompt also waits for its first report, in polls of 0.25 s."""

    GPU_FIELDS = {"accepts_guests": True}

    def test_an_agent_is_cold_again_after_its_idle_timeout(self):
        self.estimates = estimate(8, 8, Estimate(2, load_seconds=12))
        self.restore_local_time()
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

    def test_a_gpu_that_computes_nothing_is_not_named_and_no_shared_time_is_stored(self):
        self.restore_local_time()
        self.expect_times(8, 8, 4)
        for _ in range(3):
            self.assertEqual(self.reach_turn().place, TOGETHER)
            self.post(events.StepMade("sampler", 1, 4, gpus=["den"]))
            self.assertEqual(list(self.read_tab()["activities"]), [HERE])
            self.finish()
            self.assertEqual(self.history["samplers"]["sampler"]["gpus"], ["this GPU"])
        self.assertNotIn(TOGETHER, [key.gpu for key in self.state.forecast.times.export().values])
        self.assertIn("only this GPU computed", self.preview()["reason"])

    def test_a_gpu_that_is_slower_than_estimated_lowers_the_gain_of_all_together(self):
        self.estimates = estimate(8, 4, 8 / 3)
        for choice in ("here", "attic"):
            self.configure(route=choice)
            self.run_images(3)
        self.configure(route="automatic")
        self.wait(10)  # Images without a pause count as Run (Instant).
        shown = self.preview()
        self.assertEqual(shown["route"], "together")
        self.assertAlmostEqual(shown["times"][0]["seconds"], 4.1, delta=0.1)

    def test_prompts_that_always_load_their_models_correct_a_forecast_too(self):
        self.restore_local_time()
        self.restore_local_time(**OTHER_MODEL)
        self.estimates = estimate(30, 30, 16)
        self.seconds = {HERE: 30, ATTIC: 30, TOGETHER: 48}
        places = [self.run_image(**changes) for _ in range(4) for changes in ({}, OTHER_MODEL)]
        self.assertEqual(places[4:], [HERE] * 4)

    def test_a_client_that_keeps_one_prompt_waiting_does_not_stay_together(self):
        self.estimates = estimate(Estimate(8, load_seconds=5), Estimate(8, load_seconds=5), 4.5)
        self.seconds[TOGETHER] = 4.5
        self.run_images(2)
        places = []
        for number in range(15):
            self.queue = [Entry(number, str(number + 1), self.prompt(number + 1), {}, ["save"])]
            places.append(self.run_image(self.prompt(number), prompt_id=str(number)))
        self.assertEqual((places[0], places[-1]), (TOGETHER, HERE))

    def test_two_alternating_workflows_do_not_repay_a_handover(self):
        self.estimates = estimate(8, 8, Estimate(4, load_seconds=6))
        self.seconds[TOGETHER] = 4
        places = [self.run_image(**changes) for _ in range(4) for changes in ({}, OTHER_MODEL)]
        self.assertEqual(places[2:], [HERE] * 6)
        self.assertEqual(self.run_images(4)[-1], TOGETHER)

    def test_a_queue_gives_each_gpu_its_own_prompt_instead_of_sharing(self):
        self.restore_local_time()
        self.expect_times(8, 8, 4.5)
        self.assertEqual(self.run_images(2), [TOGETHER] * 2)
        self.enqueue(self.prompts(7))
        self.assertEqual(self.reach_turn().place, HERE)

    def test_a_short_queue_stays_together_if_loading_would_cost_more(self):
        self.estimates = estimate(Estimate(8, load_seconds=5), Estimate(8, load_seconds=5), 4.5)
        self.seconds[TOGETHER] = 4.5
        self.run_images(2)
        self.enqueue(self.prompts(1))
        self.assertEqual(self.reach_turn().place, TOGETHER)

    def test_sharing_waits_briefly_for_the_rest_of_a_queue(self):
        self.restore_local_time()
        self.expect_times(8, 8, 4)
        item = self.find_item(Entry(0, "0", self.prompt(0), {}, ["save"]))
        self.assertFalse(self.ask(events.RouteAsked(item, 0, 0.0), actions.RouteChosen).is_final)
        self.assertFalse(self.ask(events.RouteAsked(item, 0, 0.1), actions.RouteChosen).is_final)
        self.assertEqual(self.ask(events.RouteAsked(item, 3, 0.2), actions.RouteChosen).route.place, HERE)

    def test_the_first_prompt_of_an_announced_queue_is_no_single_image(self):
        for times, place in (((8, 8, 4), TOGETHER), ((8, 5, 8), "attic")):
            for seconds, expected in ((1, HERE), (routing.ANNOUNCEMENT_SECONDS + 1, place)):
                self.setUp()
                self.expect_times(*times)
                self.restore_local_time()
                self.post(events.QueueAnnounced(8))
                self.wait(seconds)
                self.assertEqual(self.reach_turn().place, expected, (times, seconds))

    def test_an_announcement_counts_once(self):
        self.restore_local_time()
        self.expect_times(8, 8, 4)
        self.post(events.QueueAnnounced(8))
        self.assertEqual(self.reach_turn().place, HERE)
        self.assertEqual(self.state.routing.count_waiting(self.state.now, 0), 0)

    def test_the_counted_forwards_are_forecast(self):
        self.configure(allows_direct_jobs=False)  # A worker would share the steps instead.
        self.reach_turn()
        self.estimates = estimate(8, 8, 4)
        self.post(events.ForwardsCounted(4))
        self.assertEqual((self.finish(), self.run_image()), (HERE, TOGETHER))
        self.assertEqual(self.list_actions(actions.ReadEstimates)[-1].subject.forwards_per_step, 4)


class VideoWorld(World):
    """All GPUs together are forecast to add their speeds, and pass each check."""

    def post(self, event):
        if isinstance(event, (events.Tick, events.RouteAsked)):
            event = dataclasses.replace(event, group_doubts=mock.Mock(get=lambda *_: None))
        return super().post(event)

    def _estimate(self, action):
        by_place = dict(super()._estimate(action).by_place)
        speed_sum = sum(1 / gpu.slowdown for gpu in self.household.gpus)
        by_place[TOGETHER] = by_place[TOGETHER]._replace(seconds=by_place[HERE].seconds / (0.93 * speed_sum))
        return Estimates(by_place)


class Evenings(unittest.TestCase):
    def list_routes(self, slowdowns, model, patch="", may_change=False):
        """Returns the place of each of two videos, or "shared" for shared steps. patch is a MODEL node's class."""
        make_nodes = workflows.make_nodes

        def make_video(prompt):
            nodes = make_nodes(prompt)
            nodes["latent"]["inputs"]["length"] = 81
            if patch:
                nodes["patch"] = node(patch, model=["model", 0])
                nodes["sampler"]["inputs"]["model"] = ["patch", 0]
            return nodes

        gpus = [GPU(OWN_GPU), *(GPU(f"gpu{i}", each, is_local=True) for i, each in enumerate(slowdowns))]
        of_pack = {patch: dataclasses.replace(pure("MODEL"), is_pure=False, is_builtin=False, may_change=may_change)}
        with mock.patch.object(workflows, "make_nodes", make_video), mock.patch.dict(workflows.CLASSES, of_pack):
            world = VideoWorld(Household(gpus, settings=dataclasses.replace(VARIANTS["default"], divides_videos=True)))
            routes = []
            for index in range(2):
                world.wait(30)
                world.run_queue([Prompt(str(index), model, text=10 + index)])
                chosen = [each.route for each in world.actions if isinstance(each, actions.RouteChosen)]
                routes.append(chosen[-1])
        return ["shared" if route.partner else route.place for route in routes]

    def test_a_guided_video_gets_four_gpus_and_shares_its_steps_on_two(self):
        model = Model("guided video", steps=20, step_seconds=20, load_seconds=20, forwards_per_step=2)
        self.assertEqual(self.list_routes([1, 1, 1], model), [HERE, TOGETHER])
        self.assertEqual(self.list_routes([1], model)[1], "shared")

    def test_a_packs_patch_prevents_the_move_only_if_a_restart_could_not_repeat_it(self):
        model = Model("video with a kernel", steps=4, step_seconds=25, load_seconds=20)
        self.assertEqual(self.list_routes([2.8], model, "SageAttention"), [HERE, TOGETHER])
        other = model._replace(name="patched video")  # Plans are cached by the model's name.
        self.assertEqual(self.list_routes([2.8], other, "Cycler", may_change=True), [HERE, HERE])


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
        classes = (
            "torch/2.9/sm_86/f16",
            "torch/2.9/sm_86/f16+attention=sage-2/tokens2",
            "torch/f16+torch/bf16/tokens2",
        )
        limits = [rounding.find_limit(40, rounding.Arithmetic(), rounding.parse_class(each)) for each in classes]
        self.assertEqual([round(limit, 3) for limit in limits], [0.015, 0.064, 0.086])
        coarsest = rounding.Arithmetic(True, True, True)
        self.assertEqual(rounding.find_limit(1000, coarsest, coarsest), rounding.MAX_LIMIT)
