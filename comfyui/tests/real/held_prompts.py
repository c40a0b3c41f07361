# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The base of the checks that queue unchanged workflows beside other node packs, and hold their steps."""

import contextlib
import itertools
import re
import shutil
import subprocess
import sys
import time
import unittest

import loras
import process_tree
from graph import Graph
from one_pc import pc
from PIL import Image
from processes import wait_for
from world import DEMO, HERE, MODEL, World

STEPS = 4
MILLISECONDS = 160
SIDE = 32
TEXT = "large red circle on blue"
VAE = "ae.safetensors"
SWITCH = "distorch.useOtherPCs"
ROUTE = "distorch.route"
SERVED = rf"Made on {pc.SECOND_GPU} in [\d.]+ m?s, before its turn"
WAIT_SECONDS = 60
NUMBERS = itertools.count()


def write_vae(checkout, models):
    script = HERE.parent / "bench_evening.py"
    subprocess.run([sys.executable, "-B", script, checkout, models, "dense", "vae/ae"], check=True)


def copy_packs(folder):
    """Returns the other node packs by name. A link into distorch's folder would make them count as distorch's code."""
    return {file.name: file for file in shutil.copytree(HERE / "packs", folder).glob("*.py")}


class PC(pc.PC):
    """The PC den with two equal simulated GPUs, the tests' nodes and the demo model."""

    def __init__(self, world, name, flags, has_other_packs, env=()):
        folder = world.folder / name
        (folder / "written").mkdir(parents=True)
        self.FLAGS = flags
        self.written = folder / "written"  # The tests' nodes write their models there.
        self._has_other_packs = has_other_packs
        env = {"DISTORCH_TEST_DEMO": str(DEMO), "DISTORCH_TEST_MODELS": str(self.written), **dict(env)}
        super().__init__(world.checkout, world.cluster.distorch, folder, env)

    def install(self, checkout, folder, models):
        for name in ("diffusion_models", "loras"):
            (models / name).mkdir(parents=True)
        shutil.copyfile(DEMO / MODEL, models / "diffusion_models" / MODEL)
        loras.write(models / "loras")
        write_vae(checkout, models)
        others = copy_packs(folder / "packs") if self._has_other_packs else {}
        return {"distorch-test": HERE / "nodes", **others}, []


class Base(unittest.TestCase):
    world: World

    @property
    def input(self):
        return self.comfy.base / "input"

    @property
    def output(self):
        return self.comfy.base / "output"

    def setUp(self):
        self.clear_journal()
        self.log_start = self.comfy.process.log.stat().st_size
        self.addCleanup(self.release)
        self.addCleanup(self.comfy.post, "/queue", {"clear": True})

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

    def six(self, **options):
        return [self.prompt(seed, **options) for seed in range(6)]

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

    def status(self):
        return self.comfy.get("/distorch/sidebar")["lookahead"]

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

    def latent(self, run):
        return self.comfy.finish(run).latent(self.comfy, run.graph.latent)

    def run_alone(self, recipes):
        """Returns the runs of the same prompts with the switch off."""
        self.comfy.post("/settings", {SWITCH: False})
        runs = self.queue([self.prompt(**recipe, is_paced=False) for recipe in recipes])
        self.image(runs[-1])
        self.comfy.post("/settings", {SWITCH: True})
        return runs

    def make_folder(self):
        name = f"folder{next(NUMBERS)}"
        (self.output / name).mkdir()
        return name

    def wait_for_status(self, description, condition, seconds=WAIT_SECONDS):
        """Returns the first true value of a function of the tab's status."""
        try:
            return wait_for(description, seconds, lambda: condition(self.status()), 0.2)
        except TimeoutError as e:
            raise TimeoutError(f"{e}, with the tab's status {self.status()}") from None


class SecondGPU(Base):
    """Its subclasses set pc, and may queue prompts for that PC's second GPU."""

    pc: PC

    @property
    def comfy(self):
        return self.pc.comfy

    def run_alone(self, recipes):
        """Chooses This GPU only, because turning the switch off would end the child."""
        self.comfy.post("/settings", {ROUTE: "here"})
        try:
            runs = self.queue([self.prompt(**recipe, is_paced=False) for recipe in recipes])
            self.image(runs[-1])
        finally:
            self.comfy.post("/settings", {ROUTE: "automatic"})
        self.assertEqual({self.pc.find_engine(run) for run in runs}, {""})
        return runs

    def wait_until_warm(self):
        def is_warm(status):
            return status["other_pcs"] == status["warm_pcs"] == [pc.SECOND_GPU]

        self.wait_for_status("the second GPU to run the workflow", is_warm, pc.WAIT_SECONDS)

    def wait_for_results(self, count=1):
        """Returns the tab's entries of the prompts whose results are complete."""

        def find(status):
            done = [entry for entry in status["prompts"] if entry["state"] == "done"]
            return done if len(done) >= count else None

        return self.wait_for_status(f"the results of {count} prompts", find)

    def wait_for_child(self, event, count=1):
        """Returns the tags of the prompts that have reached an event in a child."""
        wait_for(
            f"{count} prompts to {event} in a child", WAIT_SECONDS, lambda: len(self.journal(event, "child")) >= count
        )
        return self.journal(event, "child")

    def serve_one(self, prompts):
        """Returns the run of a prompt that was sampled ahead, and deletes the others.

        A single queued prompt would get a job only if the other GPU seemed about as fast as this one.
        """
        _, *runs = self.queue_behind_held(prompts)
        chosen = self.wait_for_results()[0]["id"]
        self.comfy.post("/queue", {"delete": [run.id for run in runs if run.id != chosen]})
        self.release()
        return next(run for run in runs if run.id == chosen)

    def is_served(self, run):
        return bool(re.search(SERVED, "".join(self.comfy.finish(run).texts)))
