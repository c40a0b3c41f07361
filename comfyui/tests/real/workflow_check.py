# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Check with my workflow, and Save a report. The other PC has no worker, so its agent computes.

The agents a and b count as ComfyUI's PC.
"""

import json
import os
import pathlib
import subprocess
import urllib.error

import other_pcs
import torch
from graph import Graph
from held_prompts import TEXT, WAIT_SECONDS
from other_pcs import ATTIC
from PIL import Image
from processes import wait_for
from safetensors.torch import load_file, save_file
from world import MODEL, PINS

ROUTE = "/distorch/workflow-check"


class WorkflowCheck(other_pcs.Household):
    cache_flags = ()

    def start(self, g, allowed=None):
        allowed = self.comfy.post(f"{ROUTE}/plan", {"prompt": g})["unknown_classes"] if allowed is None else allowed
        return self.queue([g], extra_data={"distorch_check": allowed})[0]

    def result(self, run):
        self.assertEqual(self.comfy.finish(run).status, "success")
        found = self.comfy.get(ROUTE)
        self.assertEqual((found["prompt_id"], found["activity"]), (run.id, ""))
        self.assertNotIn("Traceback", self.log())
        return found

    def pixels(self, file):
        with Image.open(self.comfy.base / file["type"] / file["subfolder"] / file["filename"]) as image:
            return image.tobytes()

    def saved(self, run):
        return self.pixels(self.comfy.finish(run).outputs[run.graph.output]["images"][0])

    def count_saved(self, g):
        return len(list((self.output / "ahead").glob(f"{g.tag}_*")))

    def assert_no_result(self, run, reason):
        found = self.result(run)
        _, row = found["rows"]
        self.assertRegex(row["problem"], reason)
        self.assertEqual((row["times"], row["frames"], found["offers_sharing"]), (None, [], False))
        self.assertEqual((self.journal("local", "comfyui").count(run.graph.tag), self.count_saved(run.graph)), (1, 1))

    def hold_on_attic(self):
        """Returns a check whose repetition waits after its first step until release."""
        (self.input / "hold-cluster").touch()
        run = self.start(
            self.prompt(
                5,
                habit=lambda g, inputs: inputs.update(
                    model=g.add("DistorchTestClusterFault", model=inputs["model"], fault="hold")
                ),
            )
        )
        wait_for("the repetition", WAIT_SECONDS, lambda: self.journal("start", "comfyui").count(run.graph.tag) == 2)
        return run

    def test_a_only_sampling_and_decoding_are_repeated(self):
        folder = self.make_folder()

        def habit(g, inputs):
            model = g.add("HabitLoraStack", model=inputs["model"], clip=g.add("DistorchTestLoadEncoder"), strength=0.5)
            text = g.add("CLIPTextEncode", clip=[model[0], 1], text=TEXT)
            inputs.update(model=model, negative=text, seed=g.add("HabitNativeWrite", seed=1, folder=folder))

        g = self.prompt(1, habit=habit)
        run = self.start(g)
        local, attic, *_ = self.result(run)["rows"]
        self.assertEqual((attic["problem"], attic["pcs"], attic["notes"]), ("", [ATTIC], []))
        self.assertLess(attic["error"], other_pcs.ROUNDING)
        self.assertGreater(min(attic["times"].values()), 0)
        self.assertEqual(
            (os.listdir(self.output / folder), self.count_saved(g), len(self.journal("encode", "comfyui"))),
            (["0.pt"], 1, 1),
        )
        self.assertEqual(self.journal("local", "comfyui"), [g.tag])
        self.assertEqual(self.pixels(local["frames"][0]), self.saved(run))
        self.assertNotEqual(self.pixels(attic["frames"][0]), self.saved(run))
        (outcome,) = self.comfy.get("/distorch/report")["outcomes"]
        self.assertEqual((outcome["pc"]["name"], outcome["model"], outcome["has_passed"]), (ATTIC, MODEL, True))

        again = self.result(self.start(g))["rows"][0]  # ComfyUI's cache has every node
        self.assertEqual(
            (self.journal("local", "comfyui"), os.listdir(self.output / folder), self.count_saved(g)),
            ([g.tag] * 2, ["0.pt"], 1),
        )
        self.assertEqual(self.pixels(again["frames"][0]), self.saved(run))
        self.assertEqual(
            self.pixels(attic["frames"][0]), self.saved(*self.queue([g], extra_data={"distorch_run_on": ATTIC}))
        )

    def test_b_bad_requests(self):
        for body, reason in (
            ([], "API format"),
            ({"prompt": {}}, "empty or has errors"),
            ({"prompt": self.make_cluster_prompt(1)}, "Move loaders back"),
        ):
            with self.assertRaises(urllib.error.HTTPError) as caught:
                self.comfy.post(f"{ROUTE}/plan", body)
            self.assertIn(reason, caught.exception.read().decode())
        g = self.prompt(2, habit=lambda g, inputs: inputs.update(model=g.add("HabitKeyedById", model=inputs["model"])))
        self.assertIn("may have side effects", self.result(self.start(g, allowed=[]))["problem"])
        self.assertEqual((self.journal("start", "comfyui"), self.count_saved(g)), ([g.tag], 1))
        self.comfy.finish(self.start(self.prompt(2, tag="raises")))
        self.assertIn("failed or was cancelled", self.comfy.get(ROUTE)["problem"])
        self.assertEqual(self.comfy.get("/distorch/report")["failed_prompts"][-1]["type"], "ValueError")

    def test_b_recorded_model_with_a_controlnet(self):
        unet, controlnet = (
            self.comfy.base / "models" / name
            for name in ("diffusion_models/checked.safetensors", "controlnet/tile.pth")
        )
        controlnet.parent.mkdir(exist_ok=True)
        g = Graph()
        g.add("WriteSmallUNet", unet=str(unet), controlnet=str(controlnet))
        self.comfy.run(g)
        os.link(unet, self.world.folder / "models" / unet.name)
        self.agents.callback((self.world.folder / "models" / unet.name).unlink)

        def habit(g, inputs):
            text, image = (
                g.add("DistorchTestFamilyText", family="unet", seed=1, extra=""),
                g.add("EmptyImage", width=128, height=128, batch_size=1, color=255),
            )
            net = g.add("ControlNetLoader", control_net_name=controlnet.name)
            inputs.update(
                model=g.add("UNETLoader", unet_name=unet.name, weight_dtype="default"),
                negative=text,
                latent_image=[text[0], 1],
                steps=4,
            )
            inputs.update(
                positive=g.add("ControlNetApply", conditioning=text, control_net=net, image=image, strength=1.0)
            )

        g = self.prompt(1, habit=habit)
        g[g.decode[0]] = {"class_type": "HabitLatentImage", "inputs": {"samples": g.sampler}}
        attic = self.result(self.start(g))["rows"][1]
        self.assertEqual((attic["problem"], attic["pcs"], attic["visibility"]), ("", [ATTIC], "not_visible"))

    def test_c_cancel(self):
        run = self.hold_on_attic()
        self.comfy.interrupt()
        self.assertEqual((self.result(run)["problem"], self.count_saved(run.graph)), ("the check was cancelled", 1))

    def test_d_page(self):
        """Only attic remains, so the whole cluster includes it. ComfyUI's own steps take over a second each."""
        for name in PINS:
            self.world.cluster.stop_agent(name)
            self.addCleanup(self.world.cluster.reset_agent, name, "1GB")

        def make(kind, count=1, **values):
            def habit(g, inputs):
                for _ in range(count):
                    inputs.update(model=g.add(kind, model=inputs["model"], **values))

            g = self.prompt(3, habit=habit, is_paced=False)
            g[g.decode[0]] = {"class_type": "DistorchDemoPicture", "inputs": {"samples": g.sampler, "enlarge": 8}}
            g[g[g.sampler[0]]["inputs"]["latent_image"][0]]["inputs"].update(width=128, height=128, batch_size=2)
            return g

        settings = {
            "url": f"http://127.0.0.1:{self.comfy.port}",
            "slowHere": make("DistorchTestSlowHere", 5),
            "failing": make("DistorchTestClusterFault", fault=f"<b>kernel</b> rejects {TEXT}"),
            "secrets": [self.world.line, *TEXT.split()[2::2], str(self.world.folder), ".png"],
            "out": os.environ.get("PAGE_SCREENSHOTS", str(self.world.folder)),
        }
        script = pathlib.Path(__file__).with_suffix(".mjs")
        done = subprocess.run(
            ["node", script], input=json.dumps(settings), text=True, capture_output=True, timeout=600, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_e_refused_file_is_no_result(self):
        """Run on would restart on ComfyUI's own model here."""
        path = self.comfy.base / "models" / "diffusion_models" / MODEL
        changed = {name: torch.mul(t, 1.01) for name, t in load_file(path).items()}
        self.addCleanup(path.rename(path.with_suffix(".kept")).replace, path)
        save_file(changed, path)
        self.assert_no_result(self.start(self.prompt(4)), "differs from the cluster's")

    def test_f_non_finite_image_is_stored_as_a_failure(self):
        self.addCleanup((self.comfy.base / "user" / "distorch-checks.json").unlink)
        g = self.prompt(
            6,
            habit=lambda g, inputs: inputs.update(
                model=g.add("DistorchTestClusterFault", model=inputs["model"], fault="nan")
            ),
        )
        g[g.decode[0]] = {"class_type": "DistorchDemoPicture", "inputs": {"samples": g.sampler, "enlarge": 1}}
        self.assert_no_result(self.start(g), "NaN")
        self.assertFalse(self.comfy.get("/distorch/report")["outcomes"][-1]["has_passed"])

    def test_g_lost_pc_is_no_result(self):
        run = self.hold_on_attic()
        self.world.cluster.agents.pop(ATTIC).kill()
        self.release()
        self.assert_no_result(run, ATTIC)
