# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The behaviours of Use my other GPUs that an update of ComfyUI is most likely to break, on two simulated GPUs."""

import pathlib

import numpy
from one_pc.pc import SECOND_GPU

from .pc import Case
from .shared_steps import BOTH, MAX_ERROR

WAITING_LINE = f"this prompt waits for {SECOND_GPU}"


def render(g):
    return g.load().render()


def render_after_waiting(g):
    return g.load().render(latent=g.add("AwaitService", latent=g.make_latent(), seed=g.seed))


def refine_in_loop(g):
    settings = {"mode": "simple", "mode.num_iterations": 2}
    start = g.add("StartLoop", initial_iteration_value=g.load().sample(steps=8), **settings)[0]
    refined = g.sample(latent=[start, 4], steps=1, denoise=0.5)
    return g.decode(g.add("EndLoop", output_value=refined, next_iteration_value=refined))


class Essentials(Case):
    FLAGS = ("--force-fp32", "--max-concurrent-workflows", "2")  # Prompts overlap only in asynchronous nodes.
    HAS_SWITCH_ON = True

    @classmethod
    def list_real_packs(cls):
        return [pathlib.Path(__file__).resolve().parents[1] / "packs/always_share"]

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.pc.comfy.post("/history", {"clear": True})
        cls.pc.set_switch(True)
        cls.first_history = cls.pc.comfy.get("/history")
        cls.first_child = cls.pc.list_children()

    def tearDown(self):
        self.assertNotIn("sampling ahead failed", self.read_log())
        self.assertEqual(self.pc.read_status()["failures"], [])

    def read_log(self):
        return self.pc.comfy.process.log.read_text(encoding="utf-8", errors="replace")

    def test_the_smoke_test_has_passed_and_left_no_history(self):
        self.assertIn(f"the test with ComfyUI {self.pc.comfy.version} has passed", self.read_log())
        self.assertEqual(self.first_history, {})

    def test_a_queue_is_served_by_one_child(self):
        self.assert_queue_is_served(render)
        self.assertEqual(self.pc.list_children(), self.first_child)

    def test_prompts_in_flight_are_served(self):
        self.assert_queue_is_served(render_after_waiting)
        self.assertEqual(self.pc.compute_fresh(render).counts["most waiting"], 2)
        prompts = [self.pc.make(render_after_waiting, self.tag, seed) for seed in (7, 8)]
        runs = self.pc.run(*prompts, distorch_run_on=SECOND_GPU)  # No forecast decides for the second one.
        self.assertEqual([self.pc.read_result(*pair).engine for pair in zip(prompts, runs)], 2 * ["comfyui"])

    def test_a_sampler_before_a_loop_is_served(self):
        served = self.serve(refine_in_loop)
        self.assertEqual(served.engine, "comfyui", served.log)
        fresh = self.assert_like_fresh(served, refine_in_loop)
        self.assertLess(served.products, fresh.products / 2, served.log)

    def test_model_state_stays_in_comfyui(self):
        def build(g):
            state = g.add("OpenModelState", filename="turns", mode="load state")
            g.add("SaveModelState", model_state=state, filename="turns")
            return render(g)

        self.assert_served(build)
        self.assertTrue((self.pc.base / "models/model_states/turns.safetensors").exists())

    def test_cancel_ends_a_prompt_that_waits_for_its_job(self):
        waits = self.read_log().count(WAITING_LINE)
        g = self.pc.make(lambda g: g.load().render(latent=g.add("HangInChild", latent=g.make_latent())), self.tag)
        run = self.pc.comfy.queue(g, extra_data={"distorch_run_on": SECOND_GPU})
        self.pc.wait("the prompt waits", lambda: self.read_log().count(WAITING_LINE) > waits)
        self.pc.comfy.post("/interrupt", {"prompt_id": run.id})
        self.assertEqual(self.pc.comfy.finish(run, 30).status, "interrupted")
        self.assert_served(render)

    def test_two_gpus_share_the_steps_of_one_image(self):
        self.pc.comfy.post("/always-share", {"percent": 50, "is_equal": False})
        self.pc.comfy.post("/settings", {"distorch.shareSingleImages": True})
        shared = self.pc.compute(self.pc.make(render, self.tag))
        self.pc.comfy.post("/settings", {"distorch.shareSingleImages": False})
        (sampler,) = self.pc.comfy.get(f"/history/{shared.run.id}")[shared.run.id]["distorch"]["samplers"].values()
        self.assertEqual(sampler["gpus"], BOTH, shared.log)
        self.assertLessEqual(numpy.abs(shared.values - self.pc.compute_fresh(render).values).max(), MAX_ERROR)
