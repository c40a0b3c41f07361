# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A child on a second GPU samples queued prompts beside other node packs, and bad input still gives the right images.

Each check holds the last step of a first prompt, so the child works ahead for as long as the check needs.
"""

import contextlib
import copy
import http.server
import json
import os
import pathlib
import subprocess
import threading
import time

import psutil
import torch
from graph import Graph
from held_prompts import MILLISECONDS, NUMBERS, PC, SERVED, SIDE, STEPS, SWITCH, TEXT, WAIT_SECONDS, Base, SecondGPU
from one_pc.pc import SECOND_GPU
from processes import wait_for
from safetensors.torch import save_file
from world import Sampling


def choose_checks(checkout):
    """Returns the class of checks for a ComfyUI that is new enough for the switch, or for an older one."""
    is_new = "class PromptRun" in (checkout / "execution.py").read_text(encoding="utf-8")
    return QueueAhead if is_new else QueueAheadUnsupported


class QueueAheadUnsupported(Base):
    @property
    def comfy(self):
        return self.world.comfy

    def test_comfyui_computes_the_queue(self):
        self.comfy.post("/settings", {SWITCH: True})
        self.addCleanup(self.comfy.post, "/settings", {SWITCH: False})
        prompts = [Graph() for _ in range(3)]
        for seed, g in enumerate(prompts):
            g.save(Sampling(seed=seed, steps=STEPS).add(g, self.world.local(g)), "unsupported")
        self.assertEqual({self.comfy.finish(run).status for run in self.queue(prompts)}, {"success"})
        self.assertEqual(self.children(), [])
        self.assertIn("update ComfyUI", self.status()["obstacle"])


class QueueAhead(SecondGPU):
    @classmethod
    def setUpClass(cls):
        flags = ("--force-fp32", "--cache-classic", "--preview-method", "latent2rgb")
        cls.pc = PC(cls.world, cls.__name__, flags, has_other_packs=True)
        cls.addClassCleanup(cls.pc.stop)

    def setUp(self):
        self.comfy.post("/distorch/retry", {})
        self.pc.set_switch(True)
        # Only a queue starts a child for a workflow that the second GPU has run before.
        warm_ups = self.six()[: 1 if self.children() else 3]
        self.warm_up_tags = {g.tag for g in warm_ups}
        self.image(self.queue(warm_ups)[-1])
        self.wait_until_warm()
        super().setUp()

    def tearDown(self):
        self.assertNotIn(
            "ComfyUI computes the workflow with", self.log(), "cold or held prompts have returned a workflow"
        )

    def read_journal(self):
        """Omits the prompts of setUp, because the automatic check repeats one of them whenever ComfyUI is idle."""
        return [line for line in super().read_journal() if line[1] not in self.warm_up_tags]

    def count_samplings(self, tag):
        """Returns how many sampling loops of a prompt ComfyUI has run."""
        return self.journal("start", "comfyui").count(tag)

    def assert_like_comfyui(self, runs, recipes=None):
        """Both GPUs are equal, so each prompt has ComfyUI's own latent and pixels."""
        self.release()
        latents = [self.latent(run) for run in runs]
        self.assertNotIn("Traceback", self.log().replace("!!!\nTraceback", "").partition("the paced node raises")[0])
        for run, latent, alone in zip(runs, latents, self.run_alone(recipes or [run.graph.recipe for run in runs])):
            self.assertTrue(torch.equal(latent, self.latent(alone)))
            self.assertEqual(self.image(run)[0], self.image(alone)[0])

    def wait_for_note(self, text):
        self.wait_for_status(f"the note {text!r}", lambda status: text in status["note"])

    def last_queue(self):
        """Returns the sidebar's finished queue. ComfyUI reports a prompt's success before the pack has counted it."""
        wait_for("the end of the queue", WAIT_SECONDS, lambda: not any(self.comfy.get("/queue").values()))
        return self.comfy.get("/distorch/sidebar")["last_queue"]

    def find_child(self, tag):
        return psutil.Process(next(int(line[3]) for line in self.read_journal() if line[:3] == ["start", tag, "child"]))

    def serve(self, habit=None, count=2):
        """Returns the runs of a queue, and those that were sampled ahead before their turn."""
        runs = self.queue_behind_held(self.six(habit=habit))
        done = {entry["id"] for entry in self.wait_for_results(count)}
        return runs, [run for run in runs if run.id in done]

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
        self.assertNotIn("not sampled ahead whole", self.log())
        self.assertEqual([self.count_samplings(run.graph.tag) for run in ahead], [0] * len(ahead))
        (repeated,) = self.queue([self.prompt(**ahead[0].graph.recipe)], extra_data={"distorch_run_on": SECOND_GPU})
        self.assertEqual(self.image(repeated)[0], self.image(ahead[0])[0])
        self.assertTrue(torch.equal(self.latent(repeated), self.latent(ahead[0])))
        self.assert_like_comfyui(runs)

    def test_a_measured_gain(self):
        start = time.monotonic()
        runs, ahead = self.serve()
        self.release()
        served, queue = sum(map(self.is_served, runs)), self.last_queue()
        self.assertEqual(queue["shares"], {"this GPU": len(runs) - served, SECOND_GPU: served})
        self.assertRegex(queue["headline"], rf"^{len(runs)} prompts took .* ComfyUI alone$")
        paced = STEPS * MILLISECONDS / 1000
        self.assertTrue((len(runs) - served) * paced <= queue["seconds"] <= time.monotonic() - start, queue)
        self.assertGreaterEqual(queue["rows"][1]["time"], len(runs) * paced)
        self.assertRegex(ahead[0].last_text, f"(?m)^{SERVED}$")
        self.assertTrue((self.comfy.base / "user" / "distorch-times.json").exists())

        def run_there(**changes):
            g = self.prompt(1, habit=lambda _, inputs: inputs.update(changes))
            run = self.comfy.finish(*self.queue([g], extra_data={"distorch_run_on": SECOND_GPU}))
            self.assertRegex(run.last_text, rf"(?m)^Made on {SECOND_GPU} in [\d.]+ m?s$")
            return self.comfy.get("/distorch/sidebar")["image"]["headline"]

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

    def test_a_served_prompt_has_comfyuis_messages(self):
        runs = self.queue_behind_held(self.six())
        done = self.wait_for_results(2)
        self.assertEqual({(entry["label"], entry["machine"]) for entry in done}, {(TEXT, SECOND_GPU)})
        (child,) = self.children()
        self.assertEqual(child.net_connections(), [])
        self.assertNotIn("distorch1.", "".join(child.environ().values()))
        self.assertEqual([f.path for f in child.open_files() if f.path.startswith(str(self.comfy.base / "user"))], [])
        self.release()
        self.image(runs[-1])
        ids = [run.id for run in runs]
        self.assertEqual([id for id in self.comfy.get("/history") if id in ids], ids)
        ahead = [run for run in runs if run.id in {entry["id"] for entry in done}]
        for run in ahead:
            g, sampler = run.graph, run.graph.sampler[0]
            self.assertNotIn(g.tag, self.journal("start", "comfyui"))
            self.assertEqual(len(list((self.output / "ahead").glob(f"{g.tag}_*"))), 1)
            self.assertCountEqual([e[2]["node"] for e in run.all("executed") if e[2]["output"]], [g.output, g.latent])
            self.assertIn(sampler, [e[2]["node"] for e in run.all("executing")])
            self.assertNotIn(sampler, run.first("execution_cached")[2]["nodes"])
            self.assertEqual([(e[2]["node"], e[2]["value"]) for e in run.all("progress")][-1], (sampler, STEPS))
            self.assertEqual(run.previews[-1][1][:2], b"\xff\xd8")
            self.assertTrue(self.is_served(run))
            saved, usual = (json.loads(self.image(r)[1]["prompt"]) for r in (run, runs[0]))
            self.assertEqual({n: v["inputs"] for n, v in saved.items()}, {n: v["inputs"] for n, v in g.items()})
            self.assertEqual(*({n: v.get("is_changed") for n, v in found.items()} for found in (saved, usual)))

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
        self.assertIn(f"unet-{served.graph.tag}", self.journal("local", "child"))
        self.assertEqual(self.count_samplings(f"unet-{served.graph.tag}"), 0)
        alone = self.run_alone(
            [served.graph.recipe, {**served.graph.recipe, "habit": lambda g, inputs: habit(g, inputs, 0.0)}]
        )
        found, expected, uncontrolled = (
            self.comfy.finish(run).latent(self.comfy, run.graph.controlled) for run in (served, *alone)
        )
        self.assertEqual([torch.equal(expected, latent) for latent in (found, uncontrolled)], [True, False])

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
        self.wait_for_note("(HabitDetailer)")
        self.release()
        self.image(runs[-1])
        self.assertRegex(self.log(), r"\(HabitDetailer\).* tried to write")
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
        # The automatic check may start that sampler in the child, but never reaches its last step.
        self.assertEqual((self.count_samplings(tag), self.journal("local", "child").count(tag)), (1, 0))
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
        self.assertEqual((sorted(self.output.rglob("*")), self.journal("local", "child")), (files, [g.tag]))
        (run,) = self.queue([g])
        self.assertTrue(self.is_served(run))
        self.image(*self.queue([g]))  # ComfyUI's cache has it
        self.assertEqual(self.count_samplings(g.tag), 0)

        (self.input / "hold-child").touch()
        guess = self.prepare_next(3)
        self.wait_for_child("start", 3)
        runs = self.queue_behind_held(self.six())
        self.assertIn(self.wait_for_child("start", 4)[3], [run.graph.tag for run in runs], "real work goes first")
        self.assertNotIn(guess.tag, self.journal("local", "child"))
        self.comfy.post("/distorch/next", {})
        self.assert_like_comfyui([run, *runs])

    def test_i_page(self):
        settings = {
            "url": f"http://127.0.0.1:{self.comfy.port}",
            "prompt": self.prompt(1),
            "gpu": SECOND_GPU,
            "out": os.environ.get("PAGE_SCREENSHOTS", str(self.world.folder)),
        }
        self.comfy.post("/settings", {SWITCH: False})
        self.addCleanup(self.comfy.post, "/settings", {"distorch.prepareNext": False})
        script = pathlib.Path(__file__).with_suffix(".mjs")
        done = subprocess.run(
            ["node", script], input=json.dumps(settings), text=True, capture_output=True, timeout=600, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assertIn(f"sampled ahead on {SECOND_GPU}", self.log())
        self.assertGreater(self.last_queue()["prompts"], 1)

    def test_j_deleted_and_moved(self):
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
        self.release()
        self.image(front)
        sampled = self.count_samplings(front.graph.tag)
        self.assert_like_comfyui([front, *(run for run in runs if run not in (deleted, moved))])
        self.assertEqual(sampled, 0)
        self.assertEqual(list((self.output / "ahead").glob(f"{tag}_*")), [])

    def test_j_replaced_input_file(self):
        def write(seed):
            latent = torch.randn(1, 16, SIDE // 8, SIDE // 8, generator=torch.Generator().manual_seed(seed))
            save_file(
                {"latent_tensor": latent, "latent_format_version_0": torch.tensor([])}, self.input / "start.latent"
            )

        def habit(g, inputs):
            inputs.update(latent_image=g.add("LoadLatent", latent="start.latent"), denoise=0.5)

        write(1)
        runs = self.queue_behind_held(self.six(habit=habit))
        self.wait_for_results()
        write(2)
        self.assert_like_comfyui(runs[1:])
        self.assertIn("sampled again", self.log())

    def test_j_node_raises(self):
        failing = [self.prompt(seed, f"p{next(NUMBERS)}-raises") for seed in range(3)]
        runs = self.queue_behind_held([*failing, *self.six()])
        self.wait_for_note("(KSampler) failed: ValueError: the paced node raises")  # The workflow then has a backoff.
        self.assertTrue(self.journal("local", "child")[0].endswith("raises"))
        self.assert_like_comfyui([runs[0], *runs[4:]])
        for run in map(self.comfy.finish, runs[1:4]):
            self.assertEqual((run.error["node_id"], run.error["exception_type"]), (run.graph.sampler[0], "ValueError"))

    def test_j_interrupt_ends_one_prompt(self):
        runs = self.queue_behind_held(self.six())
        done = {entry["id"] for entry in self.wait_for_results()}
        self.comfy.interrupt()
        self.assertEqual(self.comfy.finish(runs[0]).status, "interrupted")
        self.assert_like_comfyui(runs[1:])
        self.assertEqual(
            {run.graph.tag for run in runs if run.id in done} & set(self.journal("start", "comfyui")), set()
        )

    def test_j_200_prompts(self):
        runs = self.queue_behind_held([self.prompt(seed % 6) for seed in range(200)])
        self.wait_for_results(3)
        self.assertLessEqual(len(self.status()["prompts"]), 33)
        self.comfy.post("/queue", {"delete": [run.id for run in runs[7:]]})
        self.assert_like_comfyui(runs[:7])
        self.assertEqual(self.status()["prompts"], [])

    def test_k_hung_child(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held(self.six())
        tag = self.wait_for_child("start")[0]
        child = self.find_child(tag)
        child.suspend()
        self.assert_like_comfyui(runs)
        self.assertIn(tag, self.journal("local", "comfyui"))
        with contextlib.suppress(psutil.NoSuchProcess):  # ComfyUI kills it if it ignores the cancellation for long
            child.resume()

    def test_m_killed_child(self):
        (self.input / "hold-child").touch()
        runs = self.queue_behind_held(self.six())
        tag = self.wait_for_child("start")[0]
        child = self.find_child(tag)
        child.kill()
        self.assert_like_comfyui(runs)
        self.assertIn(tag, self.journal("local", "comfyui"))
        self.assertIn("the child process crashes", self.log())

    def test_n_setting_turns_it_off(self):
        self.comfy.post("/settings", {"distorch.sampleAhead": False})
        self.addCleanup(self.comfy.post, "/settings", {"distorch.sampleAhead": True})
        self.assert_like_comfyui(self.queue(self.six()[:3]))
        self.assertEqual(self.journal("start", "child"), [])
        wait_for("the child to end", WAIT_SECONDS, lambda: not self.children())
