# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The checks, in the order in which they run; the last ones lose agents."""

import argparse
import functools
import json
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import unittest

import asked
import automatic_check
import boundary
import causal_video
import day
import differential
import endpoint_page
import farm
import held_prompts
import input_rules
import like_comfyui
import lora_files
import moved_workflow
import other_pcs
import overlap
import patches
import quality_dialog
import queue_ahead
import report
import sidebar_tab
import simulated_gpu
import speed_nodes
import tab_states
import templates
import timing
import unequal_gpus
import visitor
import workflow_check
import workflows
from comparison.checks import Comparison, ExecutionTests, Sequences
from graph import DISABLED, Graph
from node_outputs.checks import NodeOutputs
from node_outputs.chosen_devices import ChosenDevices
from node_outputs.essentials import Essentials
from node_outputs.shared_steps import SharedSteps
from one_pc.checks import OnePC
from one_pc.divided_tokens import DividedTokens, EveryClassDivided
from PIL import Image, ImageChops, ImageStat
from processes import wait_for
from report import distance, row
from safetensors.torch import load_file
from served.checks import DEFAULT_SEEDS, ServedPrompts, parse_seeds
from served.guests import GuestPrompts
from served.laptop import LaptopPrompts
from two_pcs.laptop import LaptopWithGuest
from server import Rejected
from world import BF16, DEMO, F32, MODEL, STEPS, Sampling, World

F32_LIMIT = 1e-4
BF16_LIMIT = 2e-2
SEEDS = 9
SELECTED_CLASS_SECONDS = 60  # the estimate for each value of --classes
INTERRUPT = 0.35  # of a step's time, of which 0.7 is left when the interrupt comes

KOHYA = ("LoraLoaderModelOnly", "kohya.safetensors", 0.8)
PEFT = ("LoraLoader", "peft.safetensors", -0.5)
FORMS = ("LoraLoaderModelOnly", "forms.safetensors", 0.8)


def changed(loader, strength):
    return (*loader[:2], strength)


class Check(unittest.TestCase):
    world: World

    def setUp(self):
        self.comfy = self.world.comfy

    def equal(self, what: str, how: Sampling, remote: str = F32):
        with self.subTest(what):
            try:
                d = self.world.compare(how, remote)
            except Exception as e:
                row(what, "-", f"{F32_LIMIT:g}", False)
                self.fail(f"{what}: {e}")
            row(what, f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
            self.assertLessEqual(d, F32_LIMIT, what)

    def failed(self, g: Graph) -> str:
        """What a person reads when a prompt fails, at once or as it runs."""
        try:
            run = self.comfy.run(g)
        except Rejected as e:
            return str(e)
        self.assertEqual(run.status, "error", "the prompt ended well")
        self.assertEqual(len(run.previews), 0, "a step was sampled before it failed")
        self.assertNotIn("/", run.error["exception_type"])
        return run.error["exception_message"].strip()


class Equality(Check):
    """The final latent in f32: local and remote."""

    def test_samplers(self):
        for custom, name in ((False, "KSampler"), (True, "SamplerCustomAdvanced")):
            for cfg in (1.0, 3.0):
                for lora, said in (([], ""), ([KOHYA], ", LoRA (kohya)"), ([KOHYA, PEFT], ", two LoRAs (kohya, PEFT)")):
                    self.equal(f"{name}, CFG {cfg:g}{said}", Sampling(cfg=cfg, custom=custom, loras=lora))

    def test_lora_strengths(self):
        for strengths in ((0.3, -0.5), (0.3, 1.0), (-1.0, 0.0)):
            loras = [changed(loader, s) for loader, s in zip((KOHYA, PEFT), strengths)]
            self.equal(f"LoRA strengths {strengths[0]:g} and {strengths[1]:g}", Sampling(loras=loras))
        for strength in (0.7, 1.0):
            self.equal(f"LoKr, LoHa, DoRA and norms, strength {strength:g}", Sampling(loras=[changed(FORMS, strength)]))
        self.equal("the same LoRA twice", Sampling(loras=[KOHYA, changed(KOHYA, 0.4)]))

    def test_lora_changes_the_picture(self):
        g = Graph()
        a = g.save(Sampling(loras=[KOHYA, PEFT]).add(g, self.world.remote(g)), "with")
        b = g.save(Sampling().add(g, self.world.remote(g)), "without")
        run = self.comfy.run(g)
        d = distance(run.latent(self.comfy, a), run.latent(self.comfy, b))
        row("two LoRAs against none, remote", f"{d:.2f}", "> 0.05", d > 0.05)
        self.assertGreater(d, 0.05)

    def test_other_samplers(self):
        for sampler, scheduler in (("euler_ancestral", "normal"), ("heun", "simple"), ("dpmpp_2m", "beta"), ("dpmpp_2m_sde", "simple"), ("uni_pc", "simple"), ("res_multistep", "sgm_uniform")):
            self.equal(f"{sampler}, {scheduler}", Sampling(sampler=sampler, scheduler=scheduler, custom=sampler != "uni_pc", cfg=2.0))

    def test_sizes(self):
        self.equal("batch of 2, CFG 3", Sampling(batch=2, cfg=3.0))
        self.equal("batch of 3, CFG 1, SamplerCustomAdvanced", Sampling(batch=3, custom=True))
        self.equal("latent of 15 by 19", Sampling(width=152, height=120))
        self.equal("256x320", Sampling(width=256, height=320))

    def test_model_nodes(self):
        self.equal("ModelSamplingFlux", Sampling(shift=True))
        self.equal("ModelSamplingFlux, SamplerCustomAdvanced, CFG 3", Sampling(shift=True, custom=True, cfg=3.0))
        self.equal("no FluxGuidance", Sampling(guidance=None))
        self.equal("FluxGuidance 2.7", Sampling(guidance=2.7))
        self.equal("FluxDisableGuidance", Sampling(guidance=DISABLED))
        self.equal("FluxDisableGuidance, CFG 3", Sampling(guidance=DISABLED, cfg=3.0))

    def test_lora_bypass(self):
        """The LoRA that is added while the model runs, in ComfyUIs that have such a loader."""
        if "LoraLoaderBypassModelOnly" not in self.comfy.get("/object_info"):
            return
        bypass = ("LoraLoaderBypassModelOnly", *KOHYA[1:])
        self.equal("LoRA (kohya), bypassed", Sampling(loras=[bypass]))
        self.equal("LoRA (kohya), bypassed, beside another (PEFT)", Sampling(loras=[PEFT, bypass], cfg=3.0))
        g = Graph()
        a, b = (g.save(Sampling(loras=[lora]).add(g, self.world.remote(g)), "bypass") for lora in (bypass, KOHYA))
        run = self.comfy.run(g)
        d = distance(run.latent(self.comfy, a), run.latent(self.comfy, b))
        row("a bypassed LoRA against the same one, remote", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
        self.assertLessEqual(d, F32_LIMIT)

    def test_half_denoise(self):
        for custom in (False, True):
            g = Graph()
            start = Sampling(text="small yellow square on purple").add(g, self.world.local(g))
            half = Sampling(seed=7, denoise=0.5, custom=custom)
            a, b = (g.save(half.add(g, m, start), "half") for m in (self.world.remote(g), self.world.local(g)))
            run = self.comfy.run(g)
            d = distance(run.latent(self.comfy, a), run.latent(self.comfy, b))
            row(f"half denoise, {'SamplerCustomAdvanced' if custom else 'KSampler'}", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
            self.assertLessEqual(d, F32_LIMIT)

    def test_deployed_by_the_node(self):
        """A model instead of a deployment: placed by its first forward, and anew by a larger one."""
        self.equal("deployed by the node, f32", Sampling(seed=3), MODEL)
        self.equal("deployed by the node, CFG 3 and a LoRA", Sampling(seed=3, cfg=3.0, loras=[KOHYA]), MODEL)
        self.equal("placed anew for a larger picture", Sampling(seed=3, width=192, height=160), MODEL)

    def test_unload_models(self):
        """ComfyUI's POST /free reaches the cluster, and the next prompt loads the model again."""

        def evicted():
            return any(d["state"] == "evicted" for d in json.loads(self.world.cluster.command("deployments", "-o", "json")))

        self.equal("before Unload Models", Sampling(seed=4), MODEL)
        self.comfy.post("/free", {"unload_models": True})
        wait_for("the model is evicted", 60, evicted, 0.5)
        self.equal("after Unload Models", Sampling(seed=5), MODEL)

    def test_reference_latent(self):
        latents = []
        g = Graph()
        reference = Sampling(text="small yellow square on purple").add(g, self.world.local(g))
        for m in (self.world.remote(g, MODEL), self.world.local(g)):
            positive = g.add("ReferenceLatent", conditioning=g.words("large red circle on blue", 3.5), latent=reference)
            latents.append(g.save(g.add(
                "KSampler", model=m, seed=1, steps=STEPS, cfg=1.0, sampler_name="euler", scheduler="simple", positive=positive, negative=g.words(""),
                latent_image=g.add("EmptySD3LatentImage", width=128, height=128, batch_size=1), denoise=1.0), "reference"))
        run = self.comfy.run(g)
        d = distance(*(run.latent(self.comfy, n) for n in latents))
        row("a reference latent (Kontext)", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
        self.assertLessEqual(d, F32_LIMIT)


class HalfPrecision(Check):
    """bf16: many seeds, beside what ComfyUI's own attention modes differ by."""

    def local(self, server, seed: int, dtype: str = "bf16"):
        g = Graph()
        node = g.save(Sampling(seed=seed, dtype=dtype).add(g, self.world.local(g)), "bf16")
        return server.run(g).latent(server, node)

    def test_bf16(self):
        theirs, ours = [], []
        for seed in range(SEEDS):
            theirs.append(self.local(self.comfy, seed))
            g = Graph()
            node = g.save(Sampling(seed=seed).add(g, self.world.remote(g, BF16)), "bf16")
            ours.append(self.comfy.run(g).latent(self.comfy, node))
        other = self.world.boot("comfyui-split", ["--use-split-cross-attention"])
        try:
            split = [self.local(other, seed) for seed in range(SEEDS)]
        finally:
            other.stop()
        remote = [distance(a, b) for a, b in zip(ours, theirs)]
        modes = [distance(a, b) for a, b in zip(split, theirs)]
        f32 = [distance(b, self.local(self.comfy, seed, "default")) for seed, b in enumerate(theirs)]
        median = statistics.median(remote)
        row(f"bf16, {SEEDS} seeds: median", f"{median:.1e}", f"{BF16_LIMIT:g}", median <= BF16_LIMIT)
        row("bf16: worst", f"{max(remote):.1e}")
        row("ComfyUI's two attention modes in bf16: median, worst", f"{statistics.median(modes):.1e}, {max(modes):.1e}")
        row("ComfyUI's bf16 against its f32: median, worst", f"{statistics.median(f32):.1e}, {max(f32):.1e}")
        self.assertLessEqual(median, BF16_LIMIT)
        self.assertGreater(max(modes), 0, "the second ComfyUI did not use another attention")


class Queue(Check):
    """Previews, interrupts and what waits."""

    def test_previews(self):
        g = Graph()
        g.save(Sampling().add(g, self.world.remote(g)), "preview")
        run = self.comfy.run(g)
        jpeg = sum(p[1].startswith(b"\xff\xd8") for p in run.previews)
        progress = [e[2]["value"] for e in run.all("progress")]
        row(f"previews of {STEPS} steps", f"{jpeg} JPEG", f"{STEPS}", jpeg == STEPS)
        self.assertEqual(jpeg, STEPS)
        self.assertEqual(progress[-1], STEPS)

    def test_two_prompts(self):
        prompts = []
        for seed in (5, 6):
            g = Graph()
            how = Sampling(seed=seed, cfg=3.0, loras=[changed(KOHYA, seed / 10)])
            prompts.append((g, g.save(how.add(g, self.world.remote(g)), "queue"), g.save(how.add(g, self.world.local(g)), "queue")))
        runs = [self.comfy.queue(g) for g, _, _ in prompts]
        worst = 0.0
        for run, (_, a, b) in zip(runs, prompts):
            self.comfy.finish(run)
            worst = max(worst, distance(run.latent(self.comfy, a), run.latent(self.comfy, b)))
        row("two prompts queued, other strengths of a LoRA", f"{worst:.1e}", f"{F32_LIMIT:g}", worst <= F32_LIMIT)
        self.assertLessEqual(worst, F32_LIMIT)

    def test_interrupt(self):
        times, steps = [], []
        for seed in range(4):
            g = Graph()
            g.save(Sampling(seed=100 + seed, width=1024, height=1024, cfg=3.0 if seed % 2 else 1.0).add(g, self.world.remote(g)), "interrupt")
            run = self.comfy.queue(g)
            began = time.monotonic()
            while not (progress := run.all("progress")):
                self.assertLess(time.monotonic(), began + 120, "no step in two minutes")
                self.assertIsNone(run.first("execution_error"), run.error)
                time.sleep(0.01)
            step = progress[0][0] - run.first("execution_start")[0]
            time.sleep(0.3 * step)  # into the second step
            asked = self.comfy.interrupt()
            self.comfy.finish(run)
            self.assertEqual(run.status, "interrupted")
            times.append(run.first("execution_interrupted")[0] - asked)
            steps.append(step)
        limit = INTERRUPT * min(steps)
        row(f"interrupt in a step of {statistics.median(steps):.1f} s: median, worst", f"{statistics.median(times) * 1e3:.0f} ms, {max(times) * 1e3:.0f} ms", f"median {limit * 1e3:.0f} ms", statistics.median(times) < limit)
        self.assertLess(statistics.median(times), limit)  # one may meet a pause of ComfyUI's own
        self.equal("the run after an interrupt", Sampling(seed=77))


class Refusals(Check):
    """What cannot work is refused by name, before the first step. No agent has PyTorch, so nothing is recorded."""

    def refuse(self, what: str, change, *words: str):
        with self.subTest(what):
            g = Graph()
            model, positive = self.world.remote(g), g.words("large red circle on blue")
            model, positive = change(g, model, positive)
            g.save(g.add("KSampler", model=model, seed=1, steps=4, cfg=3.0, sampler_name="euler", scheduler="simple", positive=positive, negative=g.words(""),
                         latent_image=g.add("EmptySD3LatentImage", width=128, height=128, batch_size=1), denoise=1.0), "refused")
            try:
                said = self.failed(g)
                for w in words:
                    self.assertIn(w.lower(), said.lower())
                self.assertNotIn("\n", said)
            except Exception:
                row(f"refused: {what}", "-", "by name", False)
                raise
            row(f"refused: {what}", "by name")
            print(f"  {what}: {said}")

    def test_refusals(self):
        self.refuse("ControlNet", lambda g, m, c: (m, g.add(
            "ControlNetApply", conditioning=c, control_net=g.add("DistorchTestControlNet"), image=g.add("EmptyImage", width=64, height=64, batch_size=1, color=0), strength=1.0)), "ControlNet")
        self.refuse("NAG", lambda g, m, c: (g.add("NAGuidance", model=m, nag_scale=5.0, nag_alpha=0.5, nag_tau=1.5), c), "attn1")
        self.refuse("PerturbedAttentionGuidance", lambda g, m, c: (g.add("PerturbedAttentionGuidance", model=m, scale=3.0), c), "PerturbedAttentionGuidance")
        self.refuse("SkipLayerGuidanceDiT", lambda g, m, c: (g.add(
            "SkipLayerGuidanceDiT", model=m, double_layers="0", single_layers="1", scale=3.0, start_percent=0.0, end_percent=1.0, rescaling_scale=0.0), c), "SkipLayerGuidanceDiT", "PyTorch")
        self.refuse("a model merge", lambda g, m, c: (g.add("ModelMergeSimple", model1=m, model2=m, ratio=0.5), c), "a model merge", "PyTorch")

    def test_connection(self):
        world, comfy = self.world, self.comfy
        line = world.line
        revoked = world.cluster.connection("revoked")
        world.cluster.command("token", "revoke", "revoked")
        try:
            for what, text, word in (
                ("no connection line", "", "connection line"), ("a wrong connection line", "distorch1.bm8", "connection line"),
                ("half a connection line", line[: len(line) // 2], "connection line"), ("a revoked token", revoked, "token"),
            ):
                with self.subTest(what):
                    world.connect(comfy, text)
                    g = Graph()
                    g.save(Sampling(seed=900, steps=2).add(g, world.remote(g)), "connection")
                    said = self.failed(g)
                    good = word in said and "Traceback" not in said
                    row(f"{what}: a readable error", "yes" if good else "NO", "", good)
                    print(f"  {what}: {said}")
                    self.assertTrue(good, said)
        finally:
            world.connect(comfy, line)
        self.equal("the run after the right line is back", Sampling(seed=78))
        self.assertEqual(comfy.get("/distorch/clusters"), {"connected": True, "clusters": []})
        self.assertTrue(comfy.post("/distorch/connection", line)["cluster"])


class Asked(Check):
    """Whatever takes a MODEL: equal to a local one, refused by name before a step, or the same error."""

    record = False  # the answers, instead of checking them

    def test_every_node(self):
        with patches.torch_agent(self.world.cluster):
            self.ask_every_node()

    def ask_every_node(self):
        classes = self.comfy.get("/object_info")
        known, answers = {} if self.record else asked.read(), {}
        unet = (
            lambda g: g.add(self.world.loader, model="unet.safetensors", dtype="f32", virtual_vram_gb=0.0, allocation=""),
            lambda g: g.add("DistorchTestFamily", family="unet"),
        )
        g = Graph()
        g.add("DistorchTestFamilyFile", model=unet[1](g))
        self.comfy.run(g)
        for name in asked.takers(classes):
            models = unet if name in asked.UNET_NODES else (self.world.remote, self.world.local)
            answers[name] = said = asked.answer(self.comfy, name, classes[name], *models)
            with self.subTest(name):
                self.assertFalse(said.startswith("WRONG"), said)
                if not self.record:
                    self.assertIn(name, known["nodes"], f"{name} is new and answers: {said}; look at it, then record it with COMFYUIFLAGS=--write-nodes")
                    # Another version may ask in another order, and be told another reason.
                    same = asked.kind if known["comfyui"] != self.comfy.version else str
                    self.assertEqual(same(said), same(known["nodes"][name]))
        g = Graph()
        shown = self.comfy.run({**g, "1": {"class_type": "DistorchTestMethods", "inputs": {}}})
        methods = shown.outputs["1"]["text"]
        if self.record:
            asked.write(self.comfy.version, answers, methods)
        self.assertEqual(sorted(set(methods) - set(asked.read()["methods"])), [], "ComfyUI's MODEL has new methods: say in test_asked.py what answers them")
        kinds = [asked.kind(a) for a in answers.values()]
        row("nodes that take a MODEL: equal, same error, refused by name", ", ".join(str(kinds.count(k)) for k in ("equal", "as local", "refused")))


class Families(Check):
    """A small random model of each family that this ComfyUI knows, remote from local."""

    TEXT = "64x64,tokens=16,batch=1"
    VIDEO = "64x64,frames=9,tokens=16,batch=1"
    EDIT = "256x256,tokens=16,batch=1,ref=256x256"

    CASES = (  # a family, what the conditioning brings beside text, what it is deployed for
        ("flux2", "", EDIT.replace("=16", "=512")),
        ("flux2", "reference", ""),
        ("qwen_image", "", EDIT),
        ("qwen_image", "reference", ""),
        ("wan_t2v", "", VIDEO),
        ("wan_i2v", "image", VIDEO),
        ("wan_vace", "", VIDEO),
        ("wan_vace", "control", ""),
        ("wan22_5b", "", "128x128,frames=9,tokens=16,batch=1"),
        ("hunyuan_video", "", VIDEO),
        ("hunyuan_i2v", "image", VIDEO),
        ("ltx2", "", "192x128,frames=17,tokens=16,batch=1,guides=1"),
        ("ltx2", "guide", ""),
        ("ltxv", "", "128x128,frames=17,tokens=16,batch=1"),
        ("chroma", "", TEXT),
        ("krea2", "", EDIT),
        ("krea2", "reference index", ""),
        ("sd35", "", TEXT),
        ("lumina2", "", TEXT),
        ("z_image", "", TEXT),
    )

    def test_remote_equals_local(self):
        known = self.comfy.get("/object_info/DistorchTestFamily")["DistorchTestFamily"]["input"]["required"]["family"][0]
        for family, extra, workload in self.CASES:
            what = f"{family} {extra}".strip()
            if family not in known:
                row(f"{what}: this ComfyUI does not know it", "-")
                continue
            with self.subTest(what):
                if workload:
                    self.deploy(family, workload)
                g = Graph()
                saved = []
                for model in (self.world.remote(g, family), g.add("DistorchTestFamily", family=family)):
                    positive, negative = (g.add("DistorchTestFamilyText", family=family, seed=s, extra=extra) for s in (1, 2))
                    latent = g.add("KSampler", model=model, seed=3, steps=4, cfg=2.0, sampler_name="euler", scheduler="simple",
                                   positive=positive, negative=negative, latent_image=[positive[0], 1], denoise=1.0)
                    latent = g.add("DistorchTestFamilyLatent", samples=latent)
                    saved.append(g.save(latent, what.replace(" ", "-")))
                run = self.comfy.run(g)
                d = distance(*(run.latent(self.comfy, s) for s in saved))
                row(f"{what}: latent after 4 steps, CFG 2", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
                self.assertLessEqual(d, F32_LIMIT)

    def test_two_models(self):
        """Two loaders and two KSamplerAdvanced, as WAN 2.2's workflows have them, share a deployment."""
        names = ("wan_high_noise", "wan_low_noise")
        for name in names:
            self.write(name)
        g = Graph()
        saved = []
        for remote in (True, False):
            positive, negative = (g.add("DistorchTestFamilyText", family=names[0], seed=s, extra="") for s in (1, 2))
            latent = [positive[0], 1]
            for i, name in enumerate(names):
                model = (g.add(self.world.loader, model=f"{name}.safetensors", dtype="f32", virtual_vram_gb=0.0, allocation="")
                         if remote else g.add("DistorchTestFamily", family=name))
                latent = g.add("KSamplerAdvanced", model=model, noise_seed=3, steps=6, cfg=2.0, sampler_name="euler", scheduler="simple",
                               positive=positive, negative=negative, latent_image=latent, start_at_step=3 * i, end_at_step=3 if i == 0 else 10000,
                               add_noise=("enable", "disable")[i], return_with_leftover_noise=("enable", "disable")[i])
            saved.append(g.save(latent, f"pair-{remote}"))
        run = self.comfy.run(g)
        d = distance(*(run.latent(self.comfy, s) for s in saved))
        row("wan: two models, three steps each", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
        self.assertLessEqual(d, F32_LIMIT)
        deployed = [d["name"] for d in json.loads(self.world.cluster.command("deployments", "-o", "json")) if "noise" in d["model"]]
        self.assertEqual(len(deployed), 2)
        self.assertEqual(deployed[1], deployed[0] + ".low")

    def write(self, family: str):
        g = Graph()
        g.add("DistorchTestFamilyFile", model=g.add("DistorchTestFamily", family=family))
        run = self.comfy.run(g)
        self.assertEqual(run.status, "success", run.error.get("exception_message"))
        cluster = self.world.cluster
        cluster.wait_until(f"{family}.safetensors on both agents", lambda: cluster.copies(f"{family}.safetensors") == 2)

    def deploy(self, family: str, workload: str):
        self.write(family)
        self.world.cluster.deploy(family, workload, "f32", {}, family)


class Text(Check):
    """`distorch run --comfy`: this ComfyUI encodes the text and decodes the picture."""

    def run_there(self, deployment: str, prompt: str, *more: str) -> tuple:
        """The latent, and the picture."""
        latent, picture = (self.world.folder / f"{deployment}.{end}" for end in ("latent", "png"))
        self.world.cluster.command("run", deployment, "--comfy", f"http://127.0.0.1:{self.comfy.port}", "--prompt", prompt,
                                   "--seed", "3", "--steps", "4", "--save-latent", latent, "--out", picture, *more)
        with Image.open(picture) as image:
            return load_file(latent)["latent_tensor"].float(), image.convert("RGB")

    def test_demo(self):
        latent, picture = self.run_there(F32, "large red circle on blue", "--width", "128", "--height", "128")
        g = Graph()
        saved = g.save(Sampling(steps=4, seed=3).add(g, self.world.remote(g)), "text")
        d = distance(latent, self.comfy.run(g).latent(self.comfy, saved))
        row("run --comfy: demo, 4 steps, from KSampler", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
        self.assertLessEqual(d, F32_LIMIT)
        self.assertEqual(picture.size, (256, 256))

    def test_encoders(self):
        family = "qwen_image"
        if family not in self.comfy.get("/object_info/DistorchTestFamily")["DistorchTestFamily"]["input"]["required"]["family"][0]:
            return
        Families.deploy(self, family, Families.EDIT)
        latent, picture = self.run_there(family, "a red fox", "--negative", "rain", "--cfg", "2", "--width", "128", "--height", "64")
        g = Graph()
        clip = g.add("CLIPLoader", clip_name="random_qwen_2.5_vl.safetensors", type="qwen_image")
        positive, negative = (g.add("CLIPTextEncode", text=t, clip=clip) for t in ("a red fox", "rain"))
        sampled = g.add("KSampler", model=self.world.remote(g, family), seed=3, steps=4, cfg=2.0, sampler_name="euler", scheduler="simple",
                        positive=positive, negative=negative, latent_image=g.add("EmptySD3LatentImage", width=128, height=64, batch_size=1), denoise=1.0)
        saved = g.save(sampled, "encoded")
        d = distance(latent.flatten(), self.comfy.run(g).latent(self.comfy, saved).flatten())
        row("run --comfy: Qwen-Image with text encoder and VAE, CFG 2, from KSampler", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
        self.assertLessEqual(d, F32_LIMIT)
        self.assertEqual(picture.size, (128, 64))

    def test_compared_video(self):
        names, cluster = ("wan_high_noise", "wan_low_noise"), self.world.cluster
        for name in names:
            self.write(name)
        cluster.command("deploy", "video", "--model", names[0], "--with", names[1], "--workload", Families.VIDEO, "--wait")
        self.addCleanup(cluster.command, "undeploy", "video")
        for method in ("--parallel-steps", "--state-bits=3"):
            found = json.loads(cluster.command(
                "run", "video", "--comfy", f"http://127.0.0.1:{self.comfy.port}", "--prompt", "a red fox", "--steps", "8", "-o", "json",
                "--vae", "random_qwen_image.safetensors",
                "--compare", method, "--out", self.world.folder / "fox.mp4"))
            self.assertGreater(len(found["points"]), 1)
            self.assertNotEqual(found["exact_digest"], found["method_digest"])
            self.assertEqual([pathlib.Path(f).read_bytes()[4:8] for f in found["files"][:2]], [b"ftyp"] * 2)
        self.assertEqual([d["name"] for d in cluster.deployments() if d["name"].startswith("check-")], [])

    write = Families.write


class Workflows(Check):
    """The example workflows."""

    @classmethod
    def setUpClass(cls):
        base = cls.world.comfy.base
        for name in {f for n in workflows.names() for f in workflows.files(workflows.read(n)[1])}:  # menus list what is there
            path = base / "models" / name
            path.parent.mkdir(exist_ok=True)
            path.touch()
        Image.new("RGB", (64, 64), (200, 80, 40)).save(base / "input" / "example.png")

    def test_accepted(self):
        """Every prompt passes ComfyUI's own validation, and is taken from the queue before it runs."""
        hold = self.comfy.queue({"1": {"class_type": "DistorchTestHold", "inputs": {"seed": 1}}})
        try:
            for name in workflows.names():
                with self.subTest(name):
                    self.comfy.delete(self.comfy.queue(workflows.read(name)[1]))
        finally:
            self.comfy.interrupt()
            self.comfy.finish(hold)
        offered = self.comfy.get("/workflow_templates").get("distorch")
        row("example workflows that ComfyUI accepts and offers", f"{len(workflows.names())}", "", sorted(offered or []) == workflows.names())
        self.assertEqual(sorted(offered or []), workflows.names())

    def test_both_forms(self):
        classes = self.comfy.get("/object_info")
        for name in workflows.names():
            with self.subTest(name):
                editor, prompt = workflows.read(name)
                bare = {k: {"class_type": n["class_type"], "inputs": n["inputs"]} for k, n in prompt.items()}
                self.assertEqual(workflows.to_prompt(editor, classes), bare)

    def test_demo(self):
        """The demo's picture is the one that the repository has."""
        run = self.comfy.run(workflows.read("distorch_demo")[1])
        self.assertEqual(run.status, "success", run.error.get("exception_message"))
        f = next(o["images"] for o in run.outputs.values() if "images" in o)[0]
        made = Image.open(self.comfy.base / "output" / f["subfolder"] / f["filename"]).convert("RGB")
        known = Image.open(DEMO / "a.png").convert("RGB").resize(made.size, Image.NEAREST)
        apart = statistics.mean(ImageStat.Stat(ImageChops.difference(made, known)).mean)
        row("distorch_demo in bf16: its picture and demo/a.png, mean", f"{apart:.2f} of 255", "5", apart <= 5)
        self.assertLessEqual(apart, 5)

    def test_cluster(self):
        prompt = workflows.read("distorch_cluster")[1]
        for node in prompt.values():
            if "model" in node["inputs"]:
                node["inputs"]["model"] = "demo.safetensors"
        run = self.comfy.run(prompt)
        self.assertEqual(run.status, "success", run.error.get("exception_message"))
        text = "\n".join(t for o in run.outputs.values() for t in o.get("text", []))
        for word in ("test-f32", "demo.safetensors", "COMPUTE"):
            self.assertIn(word, text)
        self.assertTrue(any(o.get("images") for o in run.outputs.values()), "no chart")


class Borrowing(Check):
    """Memory that ComfyUI shares with an agent."""

    def test_decoding_borrows_the_estimate(self):
        cluster = self.world.cluster
        cluster.agent("lender", "1GB", "--device", "sim:0 memory=600MB threads=1", "--device", "cpu off")
        self.addCleanup(lambda: cluster.agents.pop("lender").stop())
        cluster.wait_until("the lender", lambda: "lender" in cluster.ready_nodes())
        g = Graph()
        node = g.add("DistorchTestDecode", model=self.world.remote(g), vae=g.add("VAELoader", vae_name="pixel_space"))[0]
        run = self.comfy.run(g)
        self.assertEqual(run.status, "success", run.error.get("exception_message"))
        found = json.loads(run.outputs[node]["text"][0])
        loan, restored = found["granted"]
        row("borrowed for a decoding", f"{loan['bytes'] / 1e6:.0f} MB")
        self.assertAlmostEqual(loan["bytes"], found["need"], delta=1000)
        self.assertTrue(restored["restore"])


class Lost(Check):
    """An agent is killed in the middle of a run."""

    def test_agent_lost(self):
        cluster = self.world.cluster
        cluster.undeploy_all()
        # Any two of these three can hold the model, none alone.
        frail = ("c", "d", "e")
        for name in frail:
            cluster.agent(name, "128MB")
        for name in ("a", "b"):
            cluster.agents.pop(name).stop()
        cluster.wait_until("a and b to be gone", lambda: cluster.ready_nodes() == set(frail))
        cluster.deploy("frail", "128x128,tokens=16,batch=1", "f32", {})
        nodes = cluster.plan_nodes("frail")
        self.assertGreater(len(nodes), 1, f"the model is not cut: {nodes}")
        for lost, where in ((nodes[-1], "the last"),):
            g = Graph()
            how = Sampling(seed=11, steps=100)
            a = g.save(how.add(g, self.world.remote(g, "frail")), "lost")
            b = g.save(how.add(g, self.world.local(g)), "lost")
            run = self.comfy.queue(g)
            wait_for("step 30", 300, lambda: len(run.all("progress")) >= 30 or run.first("execution_error"), 0.005)
            killed = time.monotonic()
            cluster.agents.pop(lost).kill()
            self.comfy.finish(run)
            d = distance(run.latent(self.comfy, a), run.latent(self.comfy, b))
            gaps = [y[0] - x[0] for x, y in zip(run.all("progress"), run.all("progress")[1:]) if y[0] > killed]
            row(f"{where} stage's agent killed in a run of {how.steps} steps: latent", f"{d:.1e}", f"{F32_LIMIT:g}", d <= F32_LIMIT)
            row("its longest step", f"{max(gaps):.1f} s")
            self.assertLessEqual(d, F32_LIMIT)
            self.assertNotIn(lost, cluster.plan_nodes("frail"))


class Day(Check):
    """A day of work, on a cluster and a ComfyUI of its own."""

    def test_one_day(self):
        day.Day(self, self.world).play()


class EveryClass(Check):
    """Every model class of ComfyUI's loaders, in a process and on a cluster of its own."""

    options = None  # of the command line

    def test_bit_identical(self):
        o = self.options
        command = [sys.executable, pathlib.Path(__file__).with_name("classes"), "--comfyui", o.comfyui, "--distorch", o.distorch]
        code = subprocess.run([*command, "--keep", self.world.folder / "classes", *o.classes], check=False).returncode
        self.assertEqual(code, 0, "a class differs from ComfyUI, or has neither a case nor a reason")


# The classes of checks in order, each with its approximate seconds on one core.
ORDER = {
    sidebar_tab.SidebarTab: 60,
    tab_states.TabStates: 90,
    moved_workflow.MovedWorkflow: 30,
    visitor.Visitor: 40,
    quality_dialog.QualityDialog: 40,
    Equality: 120,
    HalfPrecision: 50,
    like_comfyui.LikeComfyUI: 100,
    Queue: 30,
    Refusals: 10,
    speed_nodes.SpeedNodes: 20,
    Asked: 90,
    patches.Patches: 120,
    overlap.Overlap: 120,
    Families: 40,
    causal_video.CausalVideo: 60,
    input_rules.InputRules: 20,
    lora_files.LoRAFiles: 30,
    Text: 10,
    Workflows: 10,
    Borrowing: 10,
    queue_ahead.QueueAhead: 400,
    unequal_gpus.UnequalGPUs: 60,
    other_pcs.OtherPCs: 90,
    ServedPrompts: 150,
    GuestPrompts: 150,
    LaptopPrompts: 120,
    LaptopWithGuest: 70,
    automatic_check.AutomaticCheck: 180,
    workflow_check.WorkflowCheck: 90,
    templates.Templates: 30,
    boundary.Boundary: 5,
    Lost: 20,
    Day: 120,
    farm.Farm: 70,
    differential.Differential: 150,
    Sequences: 60,
    ExecutionTests: 500,
    endpoint_page.EndpointPage: 60,
    simulated_gpu.SimulatedGPU: 150,
    OnePC: 180,
    DividedTokens: 120,
    EveryClassDivided: 240,
    NodeOutputs: 240,
    ChosenDevices: 40,
    SharedSteps: 120,
    Essentials: 150,
    EveryClass: 1200,
}


def stopped(number, _):
    raise SystemExit(128 + number)


def select(a) -> tuple[unittest.TestSuite, float, int]:
    """Returns the selected checks, their estimated seconds, and the number of the others."""
    suite, estimate, left_out = unittest.TestSuite(), 0.0, 0
    for case, seconds in ORDER.items():
        if case is EveryClass and a.classes:
            seconds = SELECTED_CLASS_SECONDS * len(a.classes)
        case = queue_ahead.choose_checks(a.comfyui) if case is queue_ahead.QueueAhead else case
        names = unittest.defaultTestLoader.getTestCaseNames(case)
        chosen = [name for name in names if not a.only or any(part in f"{case.__name__}.{name}" for part in a.only)]
        suite.addTests(map(case, chosen))
        estimate += seconds * len(chosen) / len(names)
        left_out += len(names) - len(chosen)
    return suite, estimate, left_out


def run(a) -> int:
    signal.signal(signal.SIGTERM, stopped)  # so that what was started is ended
    sys.stdout.reconfigure(line_buffering=True)  # keeps the order with the output of child processes
    Asked.record, EveryClass.options = a.write_nodes, a
    differential.Differential.options = endpoint_page.EndpointPage.options = Comparison.options = a
    visitor.Visitor.options = a
    suite, estimate, left_out = select(a)
    selected = suite.countTestCases()
    if not selected:
        print(f"no check is called {' or '.join(a.only)}")
        return 2
    print(f"checks: {selected} selected, {left_out} left out. They take {timing.describe_estimate(estimate)}.")
    with tempfile.TemporaryDirectory(prefix="distorch-test-comfyui-") as temporary:
        folder = pathlib.Path(temporary)
        if a.keep:
            folder = a.keep.resolve()
            folder.mkdir(parents=True)
        LaptopWithGuest.options = argparse.Namespace(**vars(a), folder=folder)
        Essentials.options = SharedSteps.options = ChosenDevices.options = NodeOutputs.options = OnePC.options = DividedTokens.options = EveryClassDivided.options = GuestPrompts.options = ServedPrompts.options = argparse.Namespace(**vars(a), folder=folder, seeds=parse_seeds(DEFAULT_SEEDS))
        began = time.monotonic()
        world = Check.world = World(pathlib.Path(sys.executable), a.comfyui, a.distorch, folder)
        boundary.Boundary.world = quality_dialog.QualityDialog.world = causal_video.CausalVideo.world = world
        tab_states.TabStates.world = visitor.Visitor.world = world
        moved_workflow.MovedWorkflow.world = templates.Templates.world = world
        sidebar_tab.SidebarTab.world = farm.Farm.world = overlap.Overlap.world = held_prompts.Base.world = simulated_gpu.SimulatedGPU.world = world
        patches.Patches.world = lora_files.LoRAFiles.world = speed_nodes.SpeedNodes.world = input_rules.InputRules.world = like_comfyui.LikeComfyUI.world = world
        try:
            if a.write_workflows:
                workflows.write(world.comfy.get("/object_info"))
            print(f"ComfyUI {world.comfy.version}, {'its own loader' if world.stock else 'an explicit unet_config'} for the local model; ready after {time.monotonic() - began:.0f} s", flush=True)
            timed = functools.partial(timing.TimedResult, recover=world.recover)
            result = unittest.TextTestRunner(sys.stdout, verbosity=2, resultclass=timed).run(suite)
        finally:
            world.stop()
    print(f"\nComfyUI {world.comfy.version}: relative L2 of the final latent of {STEPS} steps, remote from local, unless another thing is named; {time.monotonic() - began:.0f} s")
    print(report.table())
    print(result.describe_times())
    for test, _ in result.failures + result.errors:
        print(f"FAILED: {test}")
    print(f"{result.passed} passed, {selected - result.passed} failed or did not run")
    return 0 if result.wasSuccessful() and result.passed == selected else 1
