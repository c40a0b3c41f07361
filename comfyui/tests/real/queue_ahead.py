# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Queued prompts are sampled ahead on the second PC, and bad input still ends with the right images.

Each check holds the last step of a first prompt, so the child works ahead for as long as the check needs.
"""

import contextlib
import itertools
import json
import re
import time
import unittest

import patches
import process_tree
import psutil
import torch
from graph import Graph
from PIL import Image
from processes import wait_for
from safetensors.torch import load_file, save_file
from world import MODEL, PINS, World

STEPS, MILLISECONDS, SIDE = 8, 40, 32
LONG_STEPS = 5000  # the demo model is so fast that only a very long queue repays a replica
TEXT = "large red circle on blue"
TEXTS = [f"small {colour} circle on {ground}" for colour in ("red", "green") for ground in ("blue", "white", "black")]
UNET = "unet.safetensors"  # a small SD 1.5, which has no hand-written graph
SECOND_MODEL = "second_demo.safetensors"
REPLACED_MODEL = "replaced_demo.safetensors"
WAIT_SECONDS = 60
CHILD_START_SECONDS = 300  # the pack's own limit
NUMBERS = itertools.count()


def choose_checks(checkout):
    """Returns the class of checks for a ComfyUI that is new enough for the switch, or for an older one."""
    is_new = "class PromptRun" in (checkout / "execution.py").read_text(encoding="utf-8")
    return QueueAhead if is_new else QueueAheadUnsupported


class Base(unittest.TestCase):
    world: World
    saves_latents = False  # beside the images, whose eight bits hide a difference in rounding

    @classmethod
    def setUpClass(cls):
        cls.comfy, cls.expected = cls.world.comfy, {}
        cls.input = cls.comfy.base / "input"
        cls.agents = contextlib.ExitStack()
        cls.world.cluster.undeploy_all()

    @classmethod
    def tearDownClass(cls):
        cls.agents.close()
        cls.comfy.post("/free", {"free_memory": True})  # drops the MODEL that DistorchTestPaced has changed
        cls.world.cluster.undeploy_all()

    def setUp(self):
        self.clear_journal()
        self.log_start = self.comfy.process.log.stat().st_size
        self.addCleanup(self.release)
        self.addCleanup(self.comfy.post, "/queue", {"clear": True})

    def prompt(
        self,
        seed,
        tag=None,
        text=TEXT,
        is_local=False,
        latent=None,
        lora=None,
        dtype="f32",
        is_paced=True,
        file=MODEL,
        **loader,
    ):
        """Returns a prompt that saves an image. A new tag keeps ComfyUI's cache from answering it."""
        if loader.get("model") == UNET:
            return self.recorded_prompt(seed, is_paced)
        g = Graph()
        model = g.add(self.world.loader, model=file, dtype=dtype, virtual_vram_gb=0.0, allocation="", **loader)
        clip = g.add("DistorchTestLoadEncoder") if is_local else None
        if lora:
            model = g.add("LoraLoaderModelOnly", model=model, lora_name=lora, strength_model=1.0)
        g.tag = tag or f"p{next(NUMBERS)}"
        model = g.add("DistorchTestPaced", model=model, tag=g.tag, milliseconds=MILLISECONDS * is_paced)
        words = g.add("CLIPTextEncode", clip=clip, text=text) if is_local else g.add("DistorchDemoText", prompt=text)
        start = (
            g.add("LoadLatent", latent=latent)
            if latent
            else g.add("EmptySD3LatentImage", width=SIDE, height=SIDE, batch_size=1)
        )
        g.sampler = g.add(
            "KSampler", model=model, positive=g.add("FluxGuidance", conditioning=words, guidance=3.5), negative=words,
            latent_image=start, seed=seed, steps=STEPS, cfg=1.0, sampler_name="euler_ancestral", scheduler="simple",
            denoise=0.5 if latent else 1.0)
        if is_local:
            image = g.add(
                "VAEDecode", samples=g.sampler, vae=g.add("VAELoader", vae_name="random_qwen_image.safetensors")
            )
        else:
            image = g.add("DistorchDemoPicture", samples=g.sampler, enlarge=1)
        g.output = g.add("SaveImage", images=image, filename_prefix=f"ahead/{g.tag}")[0]
        g.latent = g.save(g.sampler, g.tag) if self.saves_latents else None
        g.recipe = {
            "seed": seed,
            "text": text,
            "is_local": is_local,
            "latent": latent,
            "lora": lora,
            "dtype": dtype,
            "file": file,
        }
        return g

    def recorded_prompt(self, seed, is_paced):
        g = Graph()
        g.tag, g.recipe = f"p{next(NUMBERS)}", {"seed": seed, "model": UNET}
        model = g.add(self.world.loader, model=UNET, dtype="f32", virtual_vram_gb=0.0, allocation="", record_apart=True)
        model = g.add("DistorchTestPaced", model=model, tag=g.tag, milliseconds=MILLISECONDS * is_paced)
        positive, negative = (g.add("DistorchTestFamilyText", family="unet", seed=text, extra="") for text in (1, 2))
        g.sampler = g.add(
            "KSampler", model=model, positive=positive, negative=negative, latent_image=[positive[0], 1], seed=seed,
            steps=STEPS, cfg=7.0, sampler_name="euler_ancestral", scheduler="karras", denoise=1.0)
        g.output = g.save(g.sampler, g.tag)
        return g

    def queue(self, prompts, **extra):
        runs = [self.comfy.queue(g, **extra) for g in prompts]
        for g, run in zip(prompts, runs):
            run.graph = g
        return runs

    def queue_behind_held(self, prompts):
        """Queues prompts behind one like them, which stays in its last step until release."""
        first = self.prompt(**{**prompts[0].recipe, "seed": 99})
        (self.input / f"hold-{first.tag}").touch()
        return self.queue([first, *prompts])

    def serve_one(self, prompts):
        """Returns the run of a prompt that was sampled ahead, and deletes the others.

        A single queued prompt would get a job only if the other PC seemed about as fast as this one.
        """
        _, *runs = self.queue_behind_held(prompts)
        chosen = self.wait_for_results()[0]["id"]
        self.comfy.post("/queue", {"delete": [run.id for run in runs if run.id != chosen]})
        self.release()
        return next(run for run in runs if run.id == chosen)

    def release(self):
        for file in self.input.glob("hold-*"):
            file.unlink()

    def clear_journal(self):
        self.journal_start = time.monotonic()

    def read_journal(self):
        """Returns the lines of all processes in the order of their times."""
        lines = []
        for file in (self.comfy.base / "temp").glob("**/journal"):
            with contextlib.suppress(FileNotFoundError):  # its child has ended
                lines += [
                    line.split()
                    for line in file.read_text(encoding="utf-8").splitlines(keepends=True)
                    if line.endswith("\n")
                ]
        return sorted((line for line in lines if float(line[4]) > self.journal_start), key=lambda line: float(line[4]))

    def journal(self, event, process):
        return [line[1] for line in self.read_journal() if (line[0], line[2]) == (event, process)]

    def wait_for_child(self, event, count=1):
        """Returns the tags of the prompts that have reached an event in a child."""
        wait_for(
            f"{count} prompts to {event} in a child", WAIT_SECONDS, lambda: len(self.journal(event, "child")) >= count
        )
        return self.journal(event, "child")

    def status(self):
        return self.comfy.get("/distorch/sidebar")["lookahead"]

    def last_queue(self):
        """Returns the sidebar's finished queue. ComfyUI reports a prompt's success before the pack has counted it."""
        wait_for("the end of the queue", WAIT_SECONDS, lambda: not any(self.comfy.get("/queue").values()))
        return self.comfy.get("/distorch/sidebar")["last_queue"]

    def wait_for_results(self, count=1):
        """Returns the sidebar's entries of the prompts whose results are complete."""

        def find():
            done = [entry for entry in self.status()["prompts"] if entry["state"] == "done"]
            return done if len(done) >= count else None

        return wait_for(f"the results of {count} prompts", WAIT_SECONDS, find, 0.2)

    def wait_for_machines(self, count):
        """Returns the PCs that work on queued prompts."""

        def find():
            found = {entry["machine"] for entry in self.status()["prompts"][1:]} - {""}
            return found if len(found) >= count else None

        try:
            return wait_for(f"jobs on {count} PCs", WAIT_SECONDS, find, 0.2)
        except TimeoutError as e:
            plans = [self.world.cluster.status(d["name"])["plan"] for d in self.world.cluster.deployments()]
            forecasts = [(stage["node"], stage["compute_seconds"]) for plan in plans for stage in plan["stages"]]
            raise TimeoutError(f"{e}, with the forecasts {forecasts}, {self.describe_state()}") from None

    def wait_for_ready_children(self, count):
        """A child imports ComfyUI at a low CPU priority, which takes a minute on a busy machine."""
        try:
            wait_for(
                f"{count} children to start", CHILD_START_SECONDS, lambda: self.count_ready_children() >= count, 0.2
            )
        except TimeoutError as e:
            raise TimeoutError(f"{e}, with {self.describe_state()}") from None

    def count_ready_children(self):
        log = self.comfy.process.log.read_bytes()
        return sum(f"process {child.pid} is ready".encode() in log for child in self.children())

    def describe_state(self):
        return (
            f"{self.count_ready_children()} of {len(self.children())} children ready, "
            f"and the sidebar's status {self.status()}"
        )

    def find_child(self, tag):
        return psutil.Process(next(int(line[3]) for line in self.read_journal() if line[:3] == ["start", tag, "child"]))

    def log(self):
        return self.comfy.process.log.read_bytes()[self.log_start :].decode(errors="replace")

    def children(self):
        return process_tree.list_children(self.comfy.process.popen.pid)

    def image(self, run):
        self.comfy.finish(run)
        self.assertEqual(run.status, "success", run.error)
        if "latents" in run.outputs[run.graph.output]:
            return run.latent(self.comfy, run.graph.output).numpy().tobytes(), {}
        (saved,) = run.outputs[run.graph.output]["images"]
        with Image.open(self.comfy.base / "output" / saved["subfolder"] / saved["filename"]) as image:
            return image.tobytes(), image.info

    def assert_right_images(self, runs):
        """Compares each image with that of the same prompt queued alone."""
        self.release()
        images = [self.image(run)[0] for run in runs]
        self.assertNotIn("Traceback", self.log().replace("!!!\nTraceback", "").partition("the paced node raises")[0])
        for run, image in zip(runs, images):
            key = json.dumps(run.graph.recipe)
            if key not in self.expected:
                self.expected[key] = self.image(*self.queue([self.prompt(**run.graph.recipe, is_paced=False)]))[0]
            self.assertEqual(image, self.expected[key], run.graph.recipe)
        self.assertEqual(len(set(images)), len({json.dumps(run.graph.recipe) for run in runs}))

    def six(self, **options):
        return [self.prompt(seed, **options) for seed in range(6)]


class QueueAheadUnsupported(Base):
    def test_comfyui_computes_the_queue(self):
        self.assert_right_images(self.queue(self.six()))
        self.assertEqual(self.children(), [])
        self.assertIn("update ComfyUI", self.status()["obstacle"])


class QueueAhead(Base):
    def setUp(self):
        super().setUp()
        if not self.has_replicas(1):
            self.load_replicas(1)

    def has_replicas(self, count):
        return any(len(self.world.cluster.plan_nodes(d["name"])) > count for d in self.world.cluster.deployments())

    def load_replicas(self, count, **options):
        """Loads replicas, and has ComfyUI measure their steps."""
        long, usual = ([self.prompt(seed, **options) for seed in range(32)] for _ in range(2))
        for g in long:
            g[g.sampler[0]]["inputs"]["steps"] = LONG_STEPS
        for prompts, wait in ((long, self.wait_for_machines), (usual, self.wait_for_results)):
            first, *_ = self.queue_behind_held(prompts)
            self.wait_for_ready_children(count)
            wait(count)
            # For a few seconds, ComfyUI may still list the replicas of an earlier plan.
            self.world.cluster.wait_until(f"{count} replicas", lambda: self.has_replicas(count))
            self.comfy.post("/queue", {"clear": True})
            self.release()
            self.image(first)
        self.clear_journal()

    def test_a_queue_is_as_without(self):
        runs = self.queue_behind_held(self.six())
        done = self.wait_for_results(2)
        self.assertEqual({entry["label"] for entry in done}, {TEXT})
        self.assertNotIn(self.status()["prompts"][0]["machine"], {"", *(entry["machine"] for entry in done)})
        (child,) = self.children()
        self.assertEqual(child.net_connections(), [])
        self.assertNotIn(self.world.line, "".join(child.environ().values()))
        self.assertEqual([f.path for f in child.open_files() if f.path.startswith(str(self.comfy.base / "user"))], [])
        self.assert_right_images(runs)
        ids = [run.id for run in runs]
        self.assertEqual([id for id in self.comfy.get("/history") if id in ids], ids)
        ahead = [run for run in runs if run.id in {entry["id"] for entry in done}]
        for run in ahead:
            g, sampler = run.graph, run.graph.sampler[0]
            self.assertNotIn(g.tag, self.journal("start", "comfyui"))
            self.assertEqual(len(list((self.comfy.base / "output" / "ahead").glob(f"{g.tag}_*"))), 1)
            self.assertEqual([e[2]["node"] for e in run.all("executed") if e[2]["output"]], [g.output])
            self.assertIn(sampler, [e[2]["node"] for e in run.all("executing")])
            self.assertNotIn(sampler, run.first("execution_cached")[2]["nodes"])
            self.assertEqual([(e[2]["node"], e[2]["value"]) for e in run.all("progress")][-1], (sampler, STEPS))
            self.assertEqual(run.previews[-1][1][:2], b"\xff\xd8")
            self.assertIn(done[0]["machine"], run.last_text)
            saved, usual = (json.loads(self.image(r)[1]["prompt"]) for r in (run, runs[0]))
            self.assertEqual({n: v["inputs"] for n, v in saved.items()}, {n: v["inputs"] for n, v in g.items()})
            self.assertEqual(*({n: v.get("is_changed") for n, v in found.items()} for found in (saved, usual)))

    def test_b_local_encoder_and_vae(self):
        self.image(*self.queue([self.prompt(0, is_local=True)]))
        model = self.prompt(98, is_local=True)
        (self.input / f"hold-{model.tag}").touch()
        first, *runs = self.queue([model, *(self.prompt(1, text=text, is_local=True) for text in TEXTS)])
        wait_for("the held step", WAIT_SECONDS, lambda: model.tag in self.journal("start", "comfyui"))
        (self.input / f"hold-{runs[0].graph.tag}").touch()
        (self.input / f"hold-{model.tag}").unlink()
        self.wait_for_child("start")
        self.release()
        self.image(runs[-1])
        self.assertEqual(self.journal("load", "child") + self.journal("encode", "child"), [])
        encoded = self.journal("encode", "comfyui")
        self.assertEqual(sorted(encoded), sorted(text.replace(" ", "-") for text in (TEXT, *TEXTS)))
        self.assert_right_images([first, *runs])

    def test_c_deleted_and_moved(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held([*self.six(), *self.six()])
        (tag,) = self.wait_for_child("start")
        deleted = next(run for run in runs if run.graph.tag == tag)
        self.comfy.delete(deleted)
        self.wait_for_child("start", 2)  # so the held job was cancelled
        (self.input / "hold-child").unlink()
        id = self.wait_for_results()[0]["id"]
        moved = next(run for run in runs if run.id == id)
        (front,) = self.queue([moved.graph], front=True)
        self.comfy.delete(moved)
        self.assert_right_images([front, *(run for run in runs if run not in (deleted, moved))])
        self.assertNotIn(front.graph.tag, self.journal("start", "comfyui"))
        self.assertEqual(list((self.comfy.base / "output" / "ahead").glob(f"{tag}_*")), [])

    def test_d_replaced_input_file(self):
        def write(seed):
            latent = torch.randn(1, 16, SIDE // 8, SIDE // 8, generator=torch.Generator().manual_seed(seed))
            save_file(
                {"latent_tensor": latent, "latent_format_version_0": torch.tensor([])}, self.input / "start.latent"
            )

        write(1)
        runs = self.queue_behind_held(self.six(latent="start.latent"))
        self.wait_for_results()
        write(2)
        self.assert_right_images(runs[1:])
        self.assertIn("differed from its job", self.log())

    def test_e_replaced_lora(self):
        folder = self.comfy.base / "models" / "loras"
        (folder / "ahead.safetensors").write_bytes((folder / "kohya.safetensors").read_bytes())
        prompts = self.six(lora="ahead.safetensors")
        runs = self.queue_behind_held(prompts)
        self.wait_for_results()
        (folder / "ahead.safetensors").write_bytes((folder / "peft.safetensors").read_bytes())
        self.comfy.post("/free", {"free_memory": True})  # ComfyUI reads the file again only after this
        self.assert_right_images(runs[1:])

    def test_e_replaced_model(self):
        """The change is outside the parts of the file that its id covers."""
        folder = self.world.folder / "models"
        weights = load_file(folder / MODEL)
        weights = {name: 1.01 * t for name, t in weights.items()}
        save_file(weights, folder / REPLACED_MODEL)
        self.addCleanup((folder / REPLACED_MODEL).unlink)
        self.addCleanup(self.world.cluster.undeploy_all)
        self.load_replicas(1, file=REPLACED_MODEL)
        first, *runs = self.queue_behind_held(self.six(file=REPLACED_MODEL))
        self.wait_for_results(2)
        weights["single_blocks.1.linear2.weight"][-1] += 1
        save_file(weights, folder / "new.part")
        (folder / "new.part").replace(folder / REPLACED_MODEL)
        self.assert_right_images(runs)
        self.assertIn("was replaced after it was sampled ahead", self.log())

    def test_f_node_raises(self):
        failing = [self.prompt(seed, f"p{next(NUMBERS)}-raises") for seed in range(3)]
        runs = self.queue_behind_held([*failing, *self.six()])
        self.wait_for_results()
        self.assertTrue(self.journal("end", "child")[0].endswith("raises"))
        self.assert_right_images([runs[0], *runs[4:]])
        for run in map(self.comfy.finish, runs[1:4]):
            self.assertEqual((run.error["node_id"], run.error["exception_type"]), (run.graph.sampler[0], "ValueError"))

    def test_g_interrupt_ends_one_prompt(self):
        runs = self.queue_behind_held(self.six())
        done = {entry["id"] for entry in self.wait_for_results()}
        self.comfy.interrupt()
        self.assertEqual(self.comfy.finish(runs[0]).status, "interrupted")
        self.assert_right_images(runs[1:])
        self.assertEqual(
            {run.graph.tag for run in runs if run.id in done} & set(self.journal("start", "comfyui")), set()
        )

    def test_h_unlisted_node_and_shown_text(self):
        prompts = self.six()
        for g in prompts:
            shown = g.add("PreviewAny", source=g.add("PrimitiveString", value=TEXT))
            g["3"] = {"class_type": "DistorchTestWords", "inputs": {"text": shown}}
        runs = self.queue_behind_held(prompts)
        done = {entry["id"] for entry in self.wait_for_results(2)}
        self.assert_right_images(runs)
        for run in (run for run in runs if run.id in done):
            self.assertIn(run.graph.tag, self.journal("replay", "comfyui"))
            self.assertIn({"text": [TEXT]}, run.outputs.values())

    def test_h_patch_of_an_earlier_prompt_applies_to_replayed_steps(self):
        def patch(factor):
            g = Graph()
            g.add("DistorchTestPatchSampler", factor=factor)
            return g

        self.addCleanup(self.comfy.run, patch(1.0))
        self.addCleanup(self.release)
        self.addCleanup(self.expected.clear)
        self.expected.clear()
        runs = self.queue_behind_held(self.six())
        done = {entry["id"] for entry in self.wait_for_results()}
        self.queue([patch(0.5)], front=True)
        self.assert_right_images(runs[1:])
        self.assertLessEqual({run.graph.tag for run in runs if run.id in done}, set(self.journal("replay", "comfyui")))

    def test_i_alternating_models(self):
        runs = self.queue([self.prompt(seed, dtype=dtype) for seed in range(2) for dtype in ("f32", "bf16")])
        self.assert_right_images(runs)
        self.assertEqual(self.journal("start", "child"), [])

    def test_i_alternating_loaded_models(self):
        folder = self.world.folder / "models"
        save_file({name: 1.02 * t for name, t in load_file(folder / MODEL).items()}, folder / SECOND_MODEL)
        self.addCleanup((folder / SECOND_MODEL).unlink)
        self.addCleanup(self.world.cluster.undeploy_all)
        self.load_replicas(1, file=SECOND_MODEL)
        runs = self.queue_behind_held(
            [self.prompt(seed, file=file) for seed in range(4) for file in (MODEL, SECOND_MODEL)]
        )
        done = {entry["id"] for entry in self.wait_for_results(2)}
        self.assert_right_images(runs)
        self.assertEqual(
            {run.graph.tag for run in runs if run.id in done} & set(self.journal("start", "comfyui")), set()
        )

    def test_j_200_prompts(self):
        runs = self.queue_behind_held([self.prompt(seed % 6) for seed in range(200)])
        self.wait_for_results(3)
        self.assertLessEqual(len(self.status()["prompts"]), 33)
        self.comfy.post("/queue", {"delete": [run.id for run in runs[7:]]})
        self.assert_right_images(runs[:7])
        self.assertEqual(self.status()["prompts"], [])

    def test_k_comfyui_stays_on_its_pc(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held([self.prompt(seed % 6) for seed in range(12)])
        self.wait_for_child("start")
        home = self.status()["prompts"][0]["machine"]
        (self.input / f"hold-{runs[0].graph.tag}").unlink()
        lines = (self.comfy.finish(run).last_text for run in runs[1:])
        self.assertIn(f"Made on {home} in", next(line for line in lines if "before its turn" not in line))
        self.assert_right_images(runs)

    def test_k_hung_child(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held(self.six())
        tag = self.wait_for_child("start")[0]
        child = self.find_child(tag)
        child.suspend()
        self.assert_right_images(runs)
        self.assertIn(tag, self.journal("end", "comfyui"))
        with contextlib.suppress(psutil.NoSuchProcess):  # ComfyUI kills it if it ignores the cancellation for long
            child.resume()

    def test_l_pc_returns_during_the_queue(self):
        cluster, prompts = self.world.cluster, [self.prompt(seed) for seed in range(32)]
        for g in prompts:
            g[g.sampler[0]]["inputs"]["steps"] = LONG_STEPS
        first, *_ = self.queue_behind_held(prompts)
        (name,), children = self.wait_for_machines(1), self.children()
        cluster.stop_agent(name)
        wait_for(
            "the job to fail",
            WAIT_SECONDS,
            lambda: not any(entry["machine"] for entry in self.status()["prompts"][1:]),
            0.2,
        )
        cluster.reset_agent(name, "1GB")
        self.assertEqual((self.wait_for_machines(1), self.children()), ({name}, children))
        self.comfy.post("/queue", {"clear": True})
        self.assert_right_images([first])

    def test_l_three_pcs_and_one_is_lost(self):
        cluster = self.world.cluster
        cluster.agent("spare", "1GB")
        self.load_replicas(2)
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held([*self.six(), *self.six()])
        self.wait_for_child("start", 2)
        self.assertIn("spare", self.wait_for_machines(2))
        cluster.agents.pop("spare").kill()
        self.assert_right_images(runs)

    def test_m_killed_child(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held(self.six())
        tag = self.wait_for_child("start")[0]
        child = self.find_child(tag)
        child.kill()
        self.assert_right_images(runs)
        self.assertIn(tag, self.journal("end", "comfyui"))
        self.assertIn("the child process crashes", self.log())

    def test_n_setting_turns_it_off(self):
        self.comfy.post("/settings", {"distorch.sampleAhead": False})
        self.addCleanup(self.comfy.post, "/settings", {"distorch.sampleAhead": True})
        self.assert_right_images(self.queue(self.six()[:3]))
        self.assertEqual(self.journal("start", "child"), [])
        wait_for("the child to end", WAIT_SECONDS, lambda: not self.children())

    def add_torch_agent(self, name):
        if name not in self.world.cluster.agents:
            self.agents.enter_context(patches.torch_agent(self.world.cluster, name))

    def deploy_on_reset_agent(self):
        """Places the model on a native agent that has just started."""
        cluster = self.world.cluster
        cluster.undeploy_all()
        for name in PINS:
            cluster.reset_agent(name, "1GB")
        cluster.command("cordon", "torch")
        try:
            self.image(*self.queue([self.prompt(0, is_paced=False)]))
        finally:
            cluster.command("uncordon", "torch")

    def test_o_other_numerics_class(self):
        self.add_torch_agent("torch")
        self.deploy_on_reset_agent()
        self.saves_latents = True
        self.load_replicas(2)
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held([self.prompt(seed) for seed in range(12)])
        self.wait_for_child("start", 2)
        (self.input / "hold-child").unlink()
        self.wait_for_results(4)
        self.release()
        for run in runs:
            self.image(run)
        other_gpus = "|".join(map(re.escape, re.findall(r"\(numerics class .*set run_on to (\S+)", self.log())))
        named = {run.id: re.search(f"Made on ({other_gpus}) in .*before its turn", "".join(run.texts)) for run in runs}
        self.assert_right_images([run for run in runs if not named[run.id]])
        other = next(run for run in runs if named[run.id])
        repeated = self.prompt(other.graph.recipe["seed"], is_paced=False, run_on=named[other.id][1])
        usual = self.prompt(other.graph.recipe["seed"], is_paced=False)
        latents = [self.latent(run) for run in (other, *self.queue([usual, repeated]))]
        self.assertEqual([torch.equal(latents[0], latent) for latent in latents[1:]], [False, True])

    def latent(self, run):
        return self.comfy.finish(run).latent(self.comfy, run.graph.latent)

    def test_p_recorded_model(self):
        for name in ("torch", "torch2"):
            self.add_torch_agent(name)
        g = Graph()
        g.add("DistorchTestFamilyFile", model=g.add("DistorchTestFamily", family="unet"))
        self.comfy.run(g)
        self.load_replicas(1, model=UNET)
        runs = self.queue_behind_held(self.six(model=UNET))
        done = {entry["id"] for entry in self.wait_for_results(2)}
        self.assert_right_images(runs)
        self.assertEqual(
            {run.graph.tag for run in runs if run.id in done} & set(self.journal("start", "comfyui")), set()
        )
