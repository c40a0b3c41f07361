# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The automatic check excludes a GPU with a wrong kernel, and no GPU whose kernels are right.

A setting of the simulated PC spoils the child's attention, in a size that the built-in check does not have.
"""

import json
import os
import pathlib
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import report
import torch
from graph import Graph
from held_prompts import MILLISECONDS, NUMBERS, PC, SIDE, STEPS, TEXT, WAIT_SECONDS, SecondGPU
from one_pc.pc import SECOND_GPU
from processes import wait_for
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from world import DEMO, MODEL

LIMIT = 0.25  # the highest one that rounding can give
ROUNDING = 0.1  # a correct GPU must stay below this, whatever its model's limit is
# With the demo model, which is a Flux, these are the golden families that ComfyUI 0.33 has.
FAMILIES = (
    "chroma",
    "flux2",
    "hunyuan_video",
    "krea2",
    "ltx2",
    "ltxv",
    "lumina2",
    "mochi",
    "qwen_image",
    "sd35",
    "wan_t2v",
    "z_image",
    "unet",
)
DTYPES = {"bf16": torch.bfloat16, "fp8": torch.float8_e4m3fn}

Change = Callable[[Graph, list[Any]], list[Any]]  # adds nodes after a MODEL


class AutomaticCheck(SecondGPU):
    @classmethod
    def setUpClass(cls) -> None:
        env = {"DISTORCH_TEST_FAMILIES": " ".join(FAMILIES)}
        cls.pc = PC(cls.world, cls.__name__, ("--cache-classic", "--bf16-unet"), has_other_packs=False, env=env)
        cls.addClassCleanup(cls.pc.stop)
        cls.models = cls.pc.base / "models"
        cls.store = cls.pc.base / "user" / "distorch-checks.json"
        (cls.pc.base / "user" / "distorch-lookahead.txt").write_text("DistorchTestPaced\nDistorchTestFamilyText\n")
        cls.pc.set_switch(True)

    def setUp(self) -> None:
        if not self.status()["warm_pcs"]:  # The GPU's first job takes much longer than later ones.
            self.image(*self.queue([self.prompt()]))
            self.wait_until_warm()
        self.assertEqual(self.status()["packs"]["failed"], [])
        self.reset()
        super().setUp()

    def reset(self) -> None:
        """Has ComfyUI forget its models, its reference and all outcomes."""
        self.comfy.post("/free", {"free_memory": True})
        for _ in range(2):  # ComfyUI may free its cache only after the first prompt
            g = Graph()
            g.add("PreviewAny", source=next(NUMBERS))
            self.comfy.run(g)
        self.pc.change("faults=")
        self.store.unlink(missing_ok=True)
        wait_for("the second GPU", WAIT_SECONDS, lambda: self.status()["other_pcs"] == [SECOND_GPU], 0.2)

    def prompt(
        self,
        seed: int = 1,
        change: Change | None = None,
        file: str = MODEL,
        family: str = "",
        weight_dtype: str = "default",
    ) -> Graph:
        g = Graph()
        g.tag, g.recipe = f"p{next(NUMBERS)}", {"change": change}
        model = g.add("UNETLoader", unet_name=file, weight_dtype=weight_dtype)
        if family:
            positive, negative = (
                g.add("DistorchTestFamilyText", family=family, seed=text, extra="") for text in (1, 2)
            )
            latent = [positive[0], 1]
        else:
            positive, negative = (g.add("DistorchDemoText", prompt=text) for text in (TEXT, ""))
            latent = g.add("EmptySD3LatentImage", width=SIDE, height=SIDE, batch_size=1)
        positive, negative = (
            g.add("FluxGuidance", conditioning=text, guidance=3.5) for text in (positive, negative)
        )
        g.sampler = g.add(
            "KSampler", model=change(g, model) if change else model, positive=positive, negative=negative,
            latent_image=latent, seed=seed, steps=STEPS if change is pace else 1, cfg=2.0, sampler_name="euler",
            scheduler="simple", denoise=1.0,
        )  # fmt: skip
        g.output = g.save(g.add("DistorchTestFamilyLatent", samples=g.sampler), g.tag)
        return g

    def read_entry(self) -> dict[str, Any]:
        return next(iter(self.status()["checks"]), {"state": "", "lines": []})

    def wait_for_check(self) -> tuple[str, str]:
        """Returns the sidebar's state and text, once no check is pending."""

        def find() -> tuple[str, str] | None:
            entry = self.read_entry()
            text = " ".join(entry["lines"])
            return (entry["state"], text) if text and "and that GPU are idle" not in text else None

        found = wait_for("the check", WAIT_SECONDS, find, 0.2)
        self.assertNotIn("Traceback", self.log())
        return found

    def check(self, g: Graph) -> tuple[str, str]:
        self.image(*self.queue([g]))
        return self.wait_for_check()

    def read_error(self) -> float | None:
        return json.loads(self.store.read_text())["outcomes"][-1]["error"]

    def assert_passes(self, g: Graph) -> float:
        state, text = self.check(g)
        self.assertEqual(state, "checked", text)
        self.assertLess(self.read_error(), ROUNDING)
        return self.read_error()

    def assert_inconclusive(self, g: Graph, cause: str) -> None:
        state, text = self.check(g)
        self.assertEqual((state, self.status()["other_pcs"]), ("unchecked", [SECOND_GPU]), text)
        self.assertRegex(text, f"differs from ComfyUI's by .*, but .*{cause}")

    def test_a_correct_gpu_is_checked_once(self) -> None:
        self.assertEqual(self.read_entry()["state"], "unchecked")
        g = self.prompt()
        self.assert_passes(g)
        kept = self.image(*self.queue([g]))
        self.assert_passes(self.prompt(2))
        self.assertEqual(self.image(*self.queue([self.prompt()])), kept, "keeping a reference changes no result")
        self.assertEqual(self.log().count("passed the automatic check"), 1)

    def test_a_node_may_copy_the_options(self) -> None:
        self.assert_passes(
            self.prompt(change=lambda g, model: g.add("DistorchTestDriftingLora", model=model, change="copy"))
        )

    def test_b_wrong_kernel(self) -> None:
        self.pc.change("faults=child-wrong")
        served = self.serve_one([self.prompt(5, pace) for _ in range(6)])
        wrong = self.image(served)
        self.assertTrue(self.is_served(served))
        state, text = self.wait_for_check()
        report.row(
            "automatic check: a wrong attention kernel", f"{self.read_error():.3f}", f"> {LIMIT}", state == "excluded"
        )
        self.assertEqual(state, "excluded", text)
        runs = self.queue([served.graph, self.prompt(5, pace)]) + self.queue(
            [self.prompt(5, pace)], extra_data={"distorch_run_on": SECOND_GPU}
        )
        (right,) = {self.image(run)[0] for run in runs}
        self.assertNotEqual(right, wrong[0], "ComfyUI's cache has kept the excluded GPU's result")

    def test_c_wrong_kernel_with_a_lora_and_a_guider(self) -> None:
        self.pc.change("faults=child-wrong")
        g = self.prompt(change=lambda g, model: add_lora(g, model, 1.0))
        given = g[g.sampler[0]]["inputs"]
        inputs = {
            "noise": g.add("RandomNoise", noise_seed=1),
            "guider": g.add("BasicGuider", model=given["model"], conditioning=given["positive"]),
            "sampler": g.add("KSamplerSelect", sampler_name="euler"),
            "sigmas": g.add("BasicScheduler", model=given["model"], scheduler="simple", steps=1, denoise=1.0),
            "latent_image": given["latent_image"],
        }
        g[g.sampler[0]] = {"class_type": "SamplerCustomAdvanced", "inputs": inputs}
        state, text = self.check(g)
        self.assertEqual(state, "excluded", text)

    def test_d_nan_and_the_buttons(self) -> None:
        self.pc.change("faults=child-nan")
        state, text = self.check(self.prompt())
        self.assertEqual((state, "NaN" in text), ("excluded", True), text)
        url, use = f"http://127.0.0.1:{self.comfy.port}", {"pc": SECOND_GPU, "action": "use"}
        for body, headers, code in (
            (use, {"X-Forwarded-For": "192.0.2.1"}, 403),
            ([], {}, 400),
            ({**use, "pc": "cellar"}, {}, 409),
        ):
            with self.assertRaises(urllib.error.HTTPError) as caught:
                urllib.request.urlopen(
                    urllib.request.Request(f"{url}/distorch/check-status", json.dumps(body).encode(), headers)
                )
            self.assertEqual(caught.exception.code, code)
        self.pc.change("faults=")
        out = os.environ.get("PAGE_SCREENSHOTS", str(self.world.folder))
        settings = json.dumps({"url": url, "gpu": SECOND_GPU, "out": out})
        done = subprocess.run(
            ["node", pathlib.Path(__file__).with_suffix(".mjs")],
            input=settings,
            text=True,
            capture_output=True,
            timeout=600,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_e_other_inputs_in_the_child(self) -> None:
        g = self.prompt(change=lambda g, model: add_lora(g, model, 1.0))
        inputs = g[g.sampler[0]]["inputs"]
        inputs["denoise"] = g.add("DistorchTestDriftingNumber", comfyui=1.0, child=0.1)
        g[inputs["positive"][0]]["inputs"]["guidance"] = g.add("DistorchTestDriftingNumber", comfyui=3.5, child=90.0)
        self.assert_inconclusive(g, "changes between runs")

    def test_e_other_lora_in_the_child(self) -> None:
        name = "final_layer.linear"
        save_file(
            {f"diffusion_model.{name}.diff": -load_file(DEMO / MODEL)[f"{name}.weight"]},
            self.models / "loras" / "negating.safetensors",
        )

        def change(g: Graph, model: list[Any]) -> list[Any]:
            return add_lora(
                g, model, g.add("DistorchTestDriftingNumber", comfyui=0.1, child=2.0), "negating.safetensors"
            )

        self.assert_inconclusive(self.prompt(change=change), "a LoRA")
        self.assert_passes(self.prompt())

    def test_e_other_patch_in_the_child(self) -> None:
        g = self.prompt(change=lambda g, model: g.add("DistorchTestDriftingLora", model=model, change="wrapper"))
        self.assert_inconclusive(g, "model_function_wrapper")

    def test_e_weights_that_an_earlier_prompt_changed(self) -> None:
        for change in (lambda g, model: g.add("DistorchTestDriftingModel", model=model, change="weights"), None):
            self.assert_inconclusive(self.prompt(change=change), "DistorchTestDriftingModel")

    def test_e_weights_in_fp8(self) -> None:
        error = self.assert_passes(self.prompt(weight_dtype="fp8_e4m3fn"))
        report.row("automatic check: weight_dtype fp8_e4m3fn", f"{error:.3f}", str(LIMIT))

    def write_family(self, family: str) -> None:
        source = self.pc.written / f"{family}.safetensors" if family else DEMO / MODEL
        if family:
            g = Graph()
            g.add("DistorchTestFamilyFile", model=g.add("DistorchTestFamily", family=family))
            self.comfy.run(g)
        with safe_open(source, "pt") as file:
            metadata = file.metadata()
        for name, dtype in DTYPES.items():
            path = self.models / "diffusion_models" / name_file(family, name)
            save_file(
                {
                    key: t.to(dtype if t.ndim == 2 and key.endswith("weight") else torch.bfloat16)
                    for key, t in load_file(source).items()
                },
                path,
                metadata,
            )

    def test_f_families(self) -> None:
        families = ("", *FAMILIES)
        for family in families:
            self.write_family(family)
        for dtype in DTYPES:
            errors = {}
            for family in families:
                with self.subTest(family=family, dtype=dtype):
                    errors[family or "flux"] = self.assert_passes(
                        self.prompt(file=name_file(family, dtype), family=family)
                    )
            worst = max(errors, key=errors.get)
            report.row(
                f"automatic check: largest error of {len(errors)} families in {dtype} ({worst})",
                f"{errors[worst]:.3f}",
                str(LIMIT),
            )


def name_file(family: str, dtype: str) -> str:
    return f"checked_{family or 'flux'}_{dtype}.safetensors"


def pace(g: Graph, model: list[Any]) -> list[Any]:
    return g.add("DistorchTestPaced", model=model, tag=g.tag, milliseconds=MILLISECONDS)


def add_lora(g: Graph, model: list[Any], strength: Any, file: str = "kohya.safetensors") -> list[Any]:
    return g.add("LoraLoaderModelOnly", model=model, lora_name=file, strength_model=strength)
