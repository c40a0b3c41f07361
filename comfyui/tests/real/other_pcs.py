# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""With Use my other GPUs, a second PC samples the queued prompts of unchanged workflows, beside other node packs.

The agents a and b count as ComfyUI's PC. The other PC has PyTorch, so it also decodes.
The route is As before, and the agent computes: these checks cover an upgraded ComfyUI and an agent's outputs.
test/setup covers Automatic with guest children.
"""

import copy
import http.server
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import threading
import time

import patches
import torch
from graph import Graph
from processes import wait_for
from queue_ahead import NUMBERS, SIDE, STEPS, TEXT, WAIT_SECONDS, Base
from report import distance
from safetensors.torch import load_file, save_file
from world import FLAGS, HERE, MODEL

ATTIC, VAE = "attic", "ae.safetensors"
MILLISECONDS = 80
ROUNDING = 0.05  # relative L2 between the PCs, because the cluster computes the demo model in bf16
SERVED = rf"Made on {ATTIC} in [\d.]+ m?s, before its turn"
SWITCH = "distorch.useOtherPCs"


class Household(Base):
    """A ComfyUI with other packs, and the PC attic."""

    cache_flags = ("--cache-classic",)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        world, models = cls.world, cls.world.folder / "models"
        subprocess.run(
            [sys.executable, "-B", HERE.parent / "bench_evening.py", world.checkout, models, "dense", "vae/ae"],
            check=True,
        )
        cls.agents.callback((models / "vae" / VAE).unlink)
        cls.agents.enter_context(patches.torch_agent(world.cluster, ATTIC))
        # A link into distorch's folder would make these nodes count as distorch's own code.
        copies = shutil.copytree(HERE / "packs", world.folder / f"{cls.__name__}-packs")
        packs = {file.name: file for file in copies.glob("*.py")}
        cls.comfy = world.boot(cls.__name__, [*FLAGS, *cls.cache_flags], packs, {"DISTORCH_LOCAL_NODES": "a,b"})
        cls.agents.callback(cls.comfy.stop)
        cls.input, cls.output = cls.comfy.base / "input", cls.comfy.base / "output"
        (cls.comfy.base / "models" / "vae").symlink_to(models / "vae")

    @classmethod
    def tearDownClass(cls):
        cls.agents.close()
        cls.world.cluster.undeploy_all()

    def setUp(self):
        self.comfy.post("/settings", {SWITCH: True})
        if ATTIC not in self.world.cluster.agents:
            self.start_attic()
        self.image(*self.queue([self.prompt(0)]))
        self.wait_until_warm()
        super().setUp()

    def tearDown(self):
        self.assertNotIn(
            "ComfyUI computes the workflow with", self.log(), "cold or held prompts have returned a workflow"
        )

    def start_attic(self):
        cluster = self.world.cluster
        native, cluster.env = cluster.env, {**cluster.env, **patches.TORCH}
        try:
            cluster.agent(ATTIC, "2GB")
        finally:
            cluster.env = native

    def wait_until_warm(self):
        def is_warm():
            status = self.status()
            return status["other_pcs"] == status["warm_pcs"] == [ATTIC]

        try:
            wait_for("the other PC to run the workflow", 5 * WAIT_SECONDS, is_warm, 0.2)
        except TimeoutError as e:
            raise TimeoutError(f"{e}, with {self.describe_state()}") from None

    def prompt(self, seed, tag=None, habit=None, is_paced=True, cfg=1.0):
        """Returns a prompt with ComfyUI's own loaders. habit may add nodes, and change the sampler's inputs."""
        g = Graph()
        g.tag, g.recipe = tag or f"p{next(NUMBERS)}", {"seed": seed, "habit": habit, "cfg": cfg}
        g.loader = g.add("UNETLoader", unet_name=MODEL, weight_dtype="default")
        model = g.add("DistorchTestPaced", model=g.loader, tag=g.tag, milliseconds=MILLISECONDS * is_paced)
        words = g.add("FluxGuidance", conditioning=g.add("DistorchDemoText", prompt=TEXT), guidance=3.5)
        inputs = {
            "model": model, "positive": words, "negative": words, "seed": seed, "steps": STEPS, "cfg": cfg,
            "denoise": 1.0, "latent_image": g.add("EmptySD3LatentImage", width=SIDE, height=SIDE, batch_size=1),
            "sampler_name": "euler_ancestral", "scheduler": "simple",
        }  # fmt: skip
        g.sampler = (habit and habit(g, inputs)) or g.add("KSampler", **inputs)
        g.decode = g.add("VAEDecode", samples=g.sampler, vae=g.add("VAELoader", vae_name=VAE))
        g.output = g.add("SaveImage", images=g.decode, filename_prefix=f"ahead/{g.tag}")[0]
        g.latent = g.save(g.sampler, g.tag)
        return g

    def latent(self, run):
        return self.comfy.finish(run).latent(self.comfy, run.graph.latent)

    def is_served(self, run):
        return bool(re.search(SERVED, "".join(self.comfy.finish(run).texts)))

    def count_samplings(self, tag):
        """Returns how many sampling loops of a prompt ComfyUI has run, with computed or with replayed steps."""
        return sum(self.journal(event, "comfyui").count(tag) for event in ("start", "replay"))

    def read_last_image(self):
        """Returns the tab's headline about the latest sampling on another GPU."""
        return self.comfy.get("/distorch/sidebar")["image"]["headline"]

    def run_alone(self, recipes):
        """Returns the runs of the same prompts with the switch off."""
        self.comfy.post("/settings", {SWITCH: False})
        runs = self.queue([self.prompt(**recipe, is_paced=False) for recipe in recipes])
        self.image(runs[-1])
        self.comfy.post("/settings", {SWITCH: True})
        return runs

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

    def wait_for_note(self, text):
        try:
            wait_for(f"the note {text!r}", WAIT_SECONDS, lambda: text in self.status()["note"], 0.2)
        except TimeoutError as e:
            raise TimeoutError(f"{e}, with {self.describe_state()}") from None

    def serve(self, habit=None, count=2):
        """Returns the runs of a queue, and those that were sampled ahead before their turn."""
        runs = self.queue_behind_held(self.six(habit=habit))
        done = {entry["id"] for entry in self.wait_for_results(count)}
        return runs, [run for run in runs if run.id in done]

    def make_folder(self):
        name = f"folder{next(NUMBERS)}"
        (self.output / name).mkdir()
        return name


class OtherPCs(Household):
    def test_a_unchanged_queue(self):
        runs, ahead = self.serve()
        self.release()
        self.image(runs[-1])
        self.assertEqual([self.is_served(run) for run in (runs[0], *ahead)], [False] + [True] * len(ahead))
        for run in runs:
            g, history = run.graph, self.comfy.get(f"/history/{self.comfy.finish(run).id}")[run.id]
            for found in (history["prompt"][2], json.loads(self.image(run)[1]["prompt"])):
                self.assertEqual(
                    {n: (v["class_type"], v["inputs"]) for n, v in found.items()},
                    {n: tuple(v.values()) for n, v in g.items()},
                )
            self.assertLessEqual(
                {*run.first("execution_cached")[2]["nodes"], *(e[2]["node"] for e in run.all("executing"))}, {*g, None}
            )
            if not self.is_served(run):
                self.assertIn(
                    g.loader[0], run.first("execution_cached")[2]["nodes"], "ComfyUI has loaded its model again"
                )
        self.assertIn(ahead[1].graph.loader[0], ahead[1].first("execution_cached")[2]["nodes"])
        nodes = {node for d in self.world.cluster.deployments() for node in self.world.cluster.plan_nodes(d["name"])}
        self.assertEqual(nodes, {ATTIC})
        self.assertNotIn("not sampled ahead whole", self.log())
        self.assertNotIn("model call", self.log(), "ComfyUI has replayed a sampler or a decoding")
        self.assertIn(f'press "Run on {ATTIC}"', self.log())
        (repeated,) = self.queue([self.prompt(**ahead[0].graph.recipe)], extra_data={"distorch_run_on": ATTIC})
        self.assertEqual(self.image(repeated)[0], self.image(ahead[0])[0])
        self.assertTrue(torch.equal(self.latent(repeated), self.latent(ahead[0])))
        self.assert_like_comfyui(runs)

    def test_a_measured_gain(self):
        start = time.monotonic()
        runs, ahead = self.serve()
        self.release()
        served, queue = sum(map(self.is_served, runs)), self.last_queue()
        self.assertEqual(queue["shares"], {"This PC": len(runs) - served, ATTIC: served})
        self.assertRegex(queue["headline"], rf"^{len(runs)} prompts took .* ComfyUI alone$")
        paced = STEPS * MILLISECONDS / 1000
        self.assertTrue((len(runs) - served) * paced <= queue["seconds"] <= time.monotonic() - start, queue)
        self.assertGreaterEqual(queue["rows"][1]["time"], len(runs) * paced)
        self.assertRegex(ahead[0].last_text, f"(?m)^{SERVED}$")
        self.assertTrue((self.comfy.base / "user" / "distorch-times.json").exists())

        def run_there(**changes):
            g = self.prompt(1, habit=lambda _, inputs: inputs.update(changes))
            run = self.comfy.finish(*self.queue([g], extra_data={"distorch_run_on": ATTIC}))
            self.assertRegex(run.last_text, rf"(?m)^Made on {ATTIC} in [\d.]+ m?s$")
            return self.read_last_image()

        self.assertRegex(run_there(), r"^Sampling took [\d.]+ m?s, .* ComfyUI alone$")
        self.assertNotIn("ComfyUI alone", run_there(steps=STEPS + 1))

    def test_b_packs_were_imported_without_side_effects(self):
        self.assertEqual((self.comfy.base / "installs").read_text(), "x")
        self.assertEqual((self.comfy.base / "user" / "wrapper.log").read_text(), "imported\n")
        (failed,) = self.status()["packs"]["failed"]
        self.assertRegex(failed, "^installer tried to start the program")
        runs = self.queue_behind_held(
            self.six(habit=lambda g, inputs: inputs.update(seed=g.add("InstalledSeed", seed=inputs["seed"])))
        )
        self.wait_for_note("(InstalledSeed) belongs to installer")
        self.assert_like_comfyui(runs)

    def test_c_unknown_nodes_switch_and_detailer(self):
        def habit(g, inputs):
            model = g.add(
                "HabitLoraStack",
                model=inputs["model"],
                clip=g.add("DistorchTestLoadEncoder"),
                strength=inputs["seed"] % 7 / 10,
            )
            disabled = g.add("HabitForbidden", seed=inputs["seed"])
            seed = g.add(
                "ComfySwitchNode", switch=False, on_false=g.add("HabitSeed", seed=inputs["seed"]), on_true=disabled
            )
            first = g.add("KSampler", **{**inputs, "model": model, "seed": seed})
            return g.add("HabitDetailer", model=model, text=inputs["positive"], latent=first, log="")

        runs, ahead = self.serve(habit)
        self.assert_like_comfyui(runs)
        for run in ahead:
            self.assertEqual((self.is_served(run), self.count_samplings(run.graph.tag)), (True, 0))
            self.assertIn({"text": [str(run.graph.recipe["seed"])]}, run.outputs.values())
        self.assertEqual(self.journal("load", "child"), [])

    def test_d_later_node_with_a_side_effect_stays_in_comfyui(self):
        log = f"{self.make_folder()}/log"

        def habit(g, inputs):
            return g.add(
                "HabitDetailer",
                model=inputs["model"],
                text=inputs["positive"],
                latent=g.add("KSampler", **inputs),
                log=log,
            )

        runs, ahead = self.serve(habit)
        self.wait_for_note("(HabitDetailer) tried to write")
        self.release()
        self.image(runs[-1])
        self.assertEqual((self.output / log).read_text(), "detailed\n" * len(runs))
        for run in ahead:
            self.assertEqual(self.count_samplings(run.graph.tag), 1, "ComfyUI runs only the detailer")
            self.assertIn(run.graph.tag, self.journal("local", "comfyui"))

    def test_e_counting_node(self):
        def make_habit():
            counter = f"counter{next(NUMBERS)}"
            return lambda g, inputs: inputs.update(
                model=g.add("HabitCountedModel", model=inputs["model"], seed=inputs["seed"], counter=counter)
            )

        runs, _ = self.serve(make_habit())
        self.release()
        self.image(runs[-1])
        self.assertIn("(HabitCountedModel)", self.status()["note"])
        again = make_habit()
        self.assert_like_comfyui(runs, [{**run.graph.recipe, "habit": again} for run in runs])

    def test_e_unseeded_node(self):
        runs, _ = self.serve(lambda g, inputs: inputs.update(seed=g.add("HabitUnseeded", seed=inputs["seed"])))
        self.release()
        drawn = [
            output["drawn"][0]
            for run in runs
            for output in self.comfy.finish(run).outputs.values()
            if "drawn" in output
        ]
        self.assertFalse(any(map(self.is_served, runs)))
        self.assert_like_comfyui(runs, [{"seed": seed} for seed in drawn])

    def test_e_node_that_reads_earlier_images(self):
        start = len(os.listdir(self.output / "ahead"))
        runs, _ = self.serve(
            lambda g, inputs: inputs.update(seed=g.add("HabitCountImages", seed=inputs["seed"], folder="ahead"))
        )
        self.assert_like_comfyui(runs, [{"seed": start + i} for i in range(len(runs))])

    def test_e_other_noise_levels_in_the_child(self):
        def habit(g, inputs):
            sigmas = g.add("BasicScheduler", model=inputs["model"], scheduler="simple", steps=STEPS, denoise=1.0)
            return g.add(
                "SamplerCustomAdvanced", noise=g.add("RandomNoise", noise_seed=inputs["seed"]),
                latent_image=inputs["latent_image"],
                guider=g.add("BasicGuider", model=inputs["model"], conditioning=inputs["positive"]),
                sampler=g.add("KSamplerSelect", sampler_name="euler"), sigmas=g.add("HabitLateChange", sigmas=sigmas),
            )  # fmt: skip

        runs, (first, *_) = self.serve(habit)
        self.release()
        self.image(runs[-1])
        self.assertIn(first.graph.tag, self.journal("local", "comfyui"))
        self.assertIn("(SamplerCustomAdvanced), which had other inputs", self.log())
        self.assertFalse(any(map(self.is_served, runs)))
        self.assert_like_comfyui(runs)

    def test_f_native_write(self):
        folder = self.make_folder()
        runs = self.queue_behind_held(
            self.six(
                habit=lambda g, inputs: inputs.update(
                    seed=g.add("HabitNativeWrite", seed=inputs["seed"], folder=folder)
                )
            )
        )
        self.wait_for_note("(HabitNativeWrite) fails in the child process")
        self.assertIn("(HabitNativeWrite) failed", self.log())
        self.release()
        self.image(runs[-1])
        written = [torch.load(self.output / folder / f"{i}.pt") for i in range(len(os.listdir(self.output / folder)))]
        self.assertEqual(written, [run.graph.recipe["seed"] for run in runs])
        self.assert_like_comfyui(runs)

    def test_f_web_service(self):
        calls = []

        class Service(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                calls.append(int(self.path[1:]))
                self.send_response_only(204)
                self.end_headers()

        service = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Service))
        threading.Thread(target=service.serve_forever, daemon=True).start()
        self.addCleanup(service.shutdown)
        url = f"http://127.0.0.1:{service.server_port}"
        runs = self.queue_behind_held(
            self.six(habit=lambda g, inputs: inputs.update(seed=g.add("HabitWebService", seed=inputs["seed"], url=url)))
        )
        self.wait_for_note("(HabitWebService) fails in the child process")
        self.assertIn("(HabitWebService) tried to", self.log())
        self.release()
        self.image(runs[-1])
        self.assertEqual(calls, [run.graph.recipe["seed"] for run in runs])
        self.assert_like_comfyui(runs)

    def test_f_forbidden_node(self):
        children = self.children()
        runs = self.queue_behind_held(
            self.six(habit=lambda g, inputs: inputs.update(seed=g.add("HabitForbidden", seed=inputs["seed"])))
        )
        self.wait_for_note("(HabitForbidden) sets DISTORCH_LOOKAHEAD to False")
        self.assert_like_comfyui(runs)
        self.assertEqual(self.children(), children)

    def test_g_unchanged_first_sampler_is_sent(self):
        tag = f"first{next(NUMBERS)}"

        def habit(g, inputs):
            model = g.add(
                "HabitKeyedById", model=g.add("DistorchTestPaced", model=g.loader, tag=tag, milliseconds=MILLISECONDS)
            )
            inputs.update(latent_image=g.add("KSampler", **{**inputs, "model": model, "seed": 7}), denoise=0.5)

        runs, ahead = self.serve(habit)
        self.release()
        self.image(runs[-1])
        self.assertEqual([self.journal("start", process).count(tag) for process in ("comfyui", "child")], [1, 0])
        self.assertTrue(all(map(self.is_served, ahead)))
        self.assert_like_comfyui(runs)

    def test_g_served_image_is_not_sampled_again(self):
        """The user changes only a later node, after a failure in it."""

        def with_later_node(g, strength):
            changed = copy.deepcopy(g)
            changed.original = g
            changed.add("PreviewImage", images=changed.add("HabitFailing", image=g.decode, strength=strength))
            return changed

        served = self.serve_one([with_later_node(g, -1) for g in self.six()])
        g = served.graph.original
        self.assertEqual((self.is_served(served), served.status), (True, "error"))
        (again,) = self.queue([with_later_node(g, 1)])
        self.image(again)
        self.assertIn(g.sampler[0], again.first("execution_cached")[2]["nodes"])

    def test_g_model_of_a_served_sampler_is_connected_later(self):
        def habit(g, inputs):
            g.inputs = inputs
            return g.add(
                "HabitPassingSampler",
                model=inputs["model"],
                text=inputs["positive"],
                latent=inputs["latent_image"],
                seed=inputs["seed"],
            )

        served = self.serve_one(self.six(habit=habit))
        self.assertTrue(self.is_served(served))
        g = copy.deepcopy(served.graph)
        g.latent = g.save(g.add("KSampler", **{**g.inputs, "model": [g.sampler[0], 1]}), f"{g.tag}-second")
        self.assertTrue(
            torch.equal(self.latent(*self.queue([g])), self.latent(*self.run_alone([{"seed": g.recipe["seed"]}])))
        )
        self.assertIn("ComfyUI repeats HabitPassingSampler", self.log())

    def prepare_next(self, seed):
        g = self.prompt(seed)
        self.assertEqual(self.comfy.post("/distorch/next", {"prompt": g}), {"accepted": True})
        return g

    def test_h_next_image(self):
        self.assertEqual(self.comfy.post("/distorch/next", {"prompt": self.prompt(1)}), {"accepted": False})
        self.comfy.post("/settings", {"distorch.prepareNext": True})
        self.addCleanup(self.comfy.post, "/settings", {"distorch.prepareNext": False})
        (self.input / "hold-child").touch()
        edited = self.prepare_next(1)
        self.assertEqual(self.wait_for_child("start"), [edited.tag])
        files, g = sorted(self.output.rglob("*")), self.prepare_next(2)
        self.assertEqual(self.wait_for_child("start", 2), [edited.tag, g.tag])
        self.release()
        self.assertTrue(self.wait_for_results()[0]["is_next"])
        self.assertEqual((sorted(self.output.rglob("*")), self.journal("end", "child")), (files, [g.tag]))
        (run,) = self.queue([g])
        self.assertTrue(self.is_served(run))
        self.image(*self.queue([g]))  # ComfyUI's cache has it
        self.assertEqual(self.count_samplings(g.tag), 0)

        (self.input / "hold-child").touch()
        guess = self.prepare_next(3)
        self.wait_for_child("start", 3)
        runs = self.queue_behind_held(self.six())
        self.assertIn(self.wait_for_child("start", 4)[3], [run.graph.tag for run in runs], "real work goes first")
        self.assertNotIn(guess.tag, self.journal("end", "child"))
        self.comfy.post("/distorch/next", {})
        self.assert_like_comfyui([run, *runs])

    def test_i_page(self):
        settings = {
            "url": f"http://127.0.0.1:{self.comfy.port}",
            "prompt": self.prompt(1),
            "out": os.environ.get("PAGE_SCREENSHOTS", str(self.world.folder)),
        }
        self.comfy.post("/settings", {SWITCH: False})
        self.addCleanup(self.comfy.post, "/settings", {"distorch.prepareNext": False})
        script = pathlib.Path(__file__).with_suffix(".mjs")
        done = subprocess.run(
            ["node", script], input=json.dumps(settings), text=True, capture_output=True, timeout=600, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assertIn(f"sampled ahead on {ATTIC}", self.log())
        self.assertGreater(self.last_queue()["prompts"], 1)

    def test_j_pc_is_lost_with_a_job_half_done(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held(self.six())
        self.wait_for_child("start")
        self.world.cluster.agents.pop(ATTIC).kill()
        self.assert_like_comfyui(runs)
        self.assertEqual(len(list((self.output / "ahead").glob(f"{runs[1].graph.tag}_*"))), 1)

    def test_j_pc_is_lost_during_a_substituted_prompt(self):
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
        self.assertRegex(self.log(), r"\((KSampler|VAEDecode)\) continues on ComfyUI's own model")
        self.assertIn("continued on ComfyUI's own model", self.status()["note"])
        self.assertEqual(
            (os.listdir(self.output / folder), len(list((self.output / "ahead").glob(f"{g.tag}_*")))), (["0.pt"], 1)
        )
        self.assertLess(distance(self.latent(run), self.latent(*self.run_alone([g.recipe]))), ROUNDING)

    def test_k_refused_file(self):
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

    def test_l_without_a_cluster(self):
        self.world.connect(self.comfy, "")
        self.addCleanup(self.world.connect, self.comfy, self.world.line)
        runs = self.queue(self.six())
        runs += self.queue([self.prompt(7)], extra_data={"distorch_run_on": ATTIC})
        self.assert_like_comfyui(runs)
        self.assertFalse(any(ATTIC in "".join(run.texts) for run in runs))

    def test_m_single_images_are_shared(self):
        """This PC's steps are slow, and the other's are not."""

        def habit(g, inputs):
            inputs.update(model=g.add("DistorchTestSlowHere", model=inputs["model"]))

        self.comfy.post("/settings", {"distorch.shareSingleImages": True})
        self.addCleanup(self.comfy.post, "/settings", {"distorch.shareSingleImages": False})
        runs, _ = self.serve(habit, count=1)
        self.release()
        self.image(runs[-1])
        shared = [self.comfy.finish(*self.queue([self.prompt(seed, habit=habit)])) for seed in (10, 11, 12)]
        self.assertIn("share this workflow's images", self.log())
        self.assertLessEqual({run.graph.tag for run in shared}, set(self.journal("end", "comfyui")))
        self.assertIn("ComfyUI alone", self.read_last_image())

        (self.input / "hold-link").touch()
        self.comfy.finish(*self.queue([self.prompt(20, habit=habit)]))
        self.assertIn("times as long as ComfyUI alone", self.read_last_image())
        slow = [self.comfy.finish(*self.queue([self.prompt(seed, habit=habit)])) for seed in (21, 22, 23)]
        self.assertIn(slow[-1].graph.tag, self.journal("local", "comfyui"))
        self.assertIn(f"{MODEL} itself again", self.status()["returned"][0])
        self.release()
        self.comfy.post("/distorch/retry", {})
        again = self.comfy.finish(*self.queue([self.prompt(24, habit=habit)]))
        self.assertEqual((again.graph.tag in self.journal("end", "comfyui"), self.status()["returned"]), (True, []))

        self.world.connect(self.comfy, "")
        self.addCleanup(self.world.connect, self.comfy, self.world.line)
        self.assert_like_comfyui(self.queue([self.prompt(13, habit=habit)]))

    def test_c_pipe_with_a_seed(self):
        def habit(g, inputs):
            for is_first in (True, False):
                latent = inputs["latent_image"] if is_first else g.add("KSampler", **inputs)
                pipe, _ = g.add(
                    "HabitContext", model=inputs["model"], latent=latent, seed=g.add("HabitSeed", seed=inputs["seed"])
                )
                inputs.update(model=[pipe, 0], latent_image=[pipe, 1], seed=[pipe, 2], denoise=1.0 if is_first else 0.5)

        runs, ahead = self.serve(habit)
        self.assert_like_comfyui(runs)
        self.assertEqual({(self.is_served(run), self.count_samplings(run.graph.tag)) for run in ahead}, {(True, 0)})

    def test_c_pickled_controlnet(self):
        models = self.comfy.base / "models"
        unet, controlnet = models / "diffusion_models" / "controlled.safetensors", models / "controlnet" / "tile.pth"
        controlnet.parent.mkdir(exist_ok=True)
        g = Graph()
        g.add("WriteSmallUNet", unet=str(unet), controlnet=str(controlnet))
        self.comfy.run(g)
        os.link(unet, self.world.folder / "models" / unet.name)
        self.agents.callback((self.world.folder / "models" / unet.name).unlink)

        def habit(g, inputs, strength=1.0):
            model = g.add("UNETLoader", unet_name=unet.name, weight_dtype="default")
            text = g.add("DistorchTestFamilyText", family="unet", seed=1, extra="")
            controlled = g.add(
                "ControlNetApply", conditioning=text,
                control_net=g.add("ControlNetLoader", control_net_name=controlnet.name),
                image=g.add("EmptyImage", width=128, height=128, batch_size=1, color=255), strength=strength,
            )  # fmt: skip
            model = g.add("DistorchTestPaced", model=model, tag=f"unet-{g.tag}", milliseconds=5 * MILLISECONDS)
            changes = {
                "model": model,
                "positive": controlled,
                "negative": text,
                "latent_image": [text[0], 1],
                "steps": 4,
            }
            g.controlled = g.save(g.add("KSampler", **{**inputs, **changes}), f"unet-{g.tag}")

        self.image(*self.queue([self.prompt(0, habit=habit)]))
        self.wait_until_warm()
        runs, (served, *_) = self.serve(habit, count=1)
        self.release()
        self.image(runs[-1])
        self.assertIn(f"unet-{served.graph.tag}", self.journal("end", "child"))
        self.assertEqual(self.count_samplings(f"unet-{served.graph.tag}"), 0)
        alone = self.run_alone(
            [served.graph.recipe, {**served.graph.recipe, "habit": lambda g, inputs: habit(g, inputs, 0.0)}]
        )
        found, expected, uncontrolled = (
            self.comfy.finish(run).latent(self.comfy, run.graph.controlled) for run in (served, *alone)
        )
        self.assertLess(distance(found, expected), min(ROUNDING, distance(uncontrolled, expected) / 4))
