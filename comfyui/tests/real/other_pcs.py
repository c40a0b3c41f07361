# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A second PC without a worker takes no queued prompt, and its agent computes a split model for Run on.

The agents a and b count as ComfyUI's PC. The other PC has PyTorch, so it also decodes.
"""

import contextlib
import os

import patches
import torch
from graph import Graph
from held_prompts import STEPS, SWITCH, VAE, WAIT_SECONDS, Base, copy_packs, write_vae
from processes import wait_for
from report import distance
from safetensors.torch import load_file, save_file
from world import FLAGS, MODEL, Sampling

ATTIC = "attic"
ROUNDING = 0.05  # relative L2 between the PCs, because the cluster computes the demo model in bf16


class Household(Base):
    """A ComfyUI with other packs, and the PC attic."""

    cache_flags = ("--cache-classic",)

    @classmethod
    def setUpClass(cls):
        world = cls.world
        models = world.folder / "models"
        world.cluster.undeploy_all()
        cls.addClassCleanup(world.cluster.undeploy_all)
        cls.agents = contextlib.ExitStack()
        cls.addClassCleanup(cls.agents.close)
        write_vae(world.checkout, models)
        cls.agents.callback((models / "vae" / VAE).unlink)
        cls.agents.enter_context(patches.torch_agent(world.cluster, ATTIC))
        packs = copy_packs(world.folder / f"{cls.__name__}-packs")
        cls.comfy = world.boot(cls.__name__, [*FLAGS, *cls.cache_flags], packs, {"DISTORCH_LOCAL_NODES": "a,b"})
        cls.agents.callback(cls.comfy.stop)
        (cls.comfy.base / "models" / "vae").symlink_to(models / "vae")

    def setUp(self):
        self.comfy.post("/settings", {SWITCH: True})
        if ATTIC not in self.world.cluster.agents:
            self.start_attic()
        self.comfy.post("/distorch/retry", {})
        self.wait_for_status("the other PC", lambda status: status["other_pcs"] == [ATTIC])
        super().setUp()

    def start_attic(self):
        cluster = self.world.cluster
        native, cluster.env = cluster.env, {**cluster.env, **patches.TORCH}
        try:
            cluster.agent(ATTIC, "2GB")
        finally:
            cluster.env = native

    def make_cluster_prompt(self, seed):
        """Returns a prompt with distorch's loader."""
        g = Graph()
        g.latent = g.save(Sampling(seed=seed, steps=STEPS).add(g, self.world.remote(g, MODEL)), "cluster")
        return g


class OtherPCs(Household):
    def assert_like_comfyui(self, runs, recipes=None):
        """A prompt that names no other PC has ComfyUI's own pixels."""
        self.release()
        latents = [self.latent(run) for run in runs]
        self.assertNotIn("Traceback", self.log())
        for run, latent, alone in zip(runs, latents, self.run_alone(recipes or [run.graph.recipe for run in runs])):
            if ATTIC in run.last_text and "own model" not in run.last_text:
                self.assertLess(distance(latent, self.latent(alone)), ROUNDING)
            else:
                self.assertTrue(torch.equal(latent, self.latent(alone)))
                self.assertEqual(self.image(run)[0], self.image(alone)[0])

    def test_a_queue_stays_in_comfyui(self):
        runs = self.queue(self.six())
        self.assert_like_comfyui(runs)
        self.assertLessEqual({run.graph.tag for run in runs}, set(self.journal("local", "comfyui")))
        self.assertEqual((self.children(), self.world.cluster.deployments()), ([], []))

    def test_b_run_on_repeats_its_image(self):
        runs = self.queue([self.prompt(1), self.prompt(1)], extra_data={"distorch_run_on": ATTIC})
        self.assertTrue(torch.equal(*map(self.latent, runs)))
        self.assertEqual(self.journal("cluster", "comfyui"), [run.graph.tag for run in runs])
        self.assertRegex(runs[0].last_text, rf"(?m)^Made on {ATTIC} in [\d.]+ m?s$")
        nodes = {node for d in self.world.cluster.deployments() for node in self.world.cluster.plan_nodes(d["name"])}
        self.assertEqual((nodes, self.children()), ({ATTIC}, []))
        self.assert_like_comfyui(runs)

    def test_c_queue_with_distorchs_loader_needs_no_child(self):
        latents = [self.latent(run).numpy().tobytes() for run in self.queue([*map(self.make_cluster_prompt, range(3))])]
        self.assertEqual((len(set(latents)), self.children()), (3, []))

    def test_d_pc_is_lost_during_run_on(self):
        folder = self.make_folder()

        def habit(g, inputs):
            inputs.update(seed=g.add("HabitSeed", seed=inputs["seed"]))
            g.add("PreviewAny", source=g.add("HabitNativeWrite", seed=1, folder=folder))

        g = self.prompt(3, habit=habit)
        (self.input / f"hold-{g.tag}").touch()
        (run,) = self.queue([g], extra_data={"distorch_run_on": ATTIC})
        wait_for("its first step", WAIT_SECONDS, lambda: g.tag in self.journal("start", "comfyui"))
        self.world.cluster.agents.pop(ATTIC).kill()
        self.release()
        self.image(run)
        self.assertRegex(self.log(), r"restarts with ComfyUI's own models after a failure of .*(KSampler|VAEDecode)")
        self.assertIn("restarted on ComfyUI's own model", self.status()["note"])
        self.assertEqual(
            (os.listdir(self.output / folder), len(list((self.output / "ahead").glob(f"{g.tag}_*")))), (["0.pt"], 1)
        )
        self.assertLess(distance(self.latent(run), self.latent(*self.run_alone([g.recipe]))), ROUNDING)

    def test_e_refused_file(self):
        """The cluster's file of that name is another model."""
        path = self.comfy.base / "models" / "diffusion_models" / MODEL
        original = path.read_bytes()
        self.addCleanup(self.comfy.post, "/free", {"free_memory": True})
        self.addCleanup(path.write_bytes, original)
        save_file({name: 1.01 * t for name, t in load_file(path).items()}, path.with_suffix(".part"))
        path.with_suffix(".part").replace(path)
        self.comfy.post("/free", {"free_memory": True})
        self.image(*self.queue([self.prompt(0)]))
        (run,) = self.queue([self.prompt(4)], extra_data={"distorch_run_on": ATTIC})
        self.image(run)
        self.assertIn("differs from the cluster's", self.status()["note"])
        self.assert_like_comfyui([run])

    def test_f_without_a_cluster(self):
        self.world.connect(self.comfy, "")
        self.addCleanup(self.world.connect, self.comfy, self.world.line)
        runs = self.queue(self.six())
        runs += self.queue([self.prompt(7)], extra_data={"distorch_run_on": ATTIC})
        self.assert_like_comfyui(runs)
        self.assertFalse(any(ATTIC in "".join(run.texts) for run in runs))
