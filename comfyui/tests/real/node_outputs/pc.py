# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The PC den with two equal GPUs, small models, and the node packs of these checks."""

import argparse
import dataclasses
import functools
import pathlib
import shutil
import unittest
import urllib.parse

import numpy
from one_pc import pc
from served.household import PACKS as SERVED_PACKS
from world import DEMO

from .workflows import Workflow

PACKS = pathlib.Path(__file__).resolve().with_name("packs")
MAX_LOCAL_SHARE = 0.1  # Of a served prompt's matrix products.
EMPTY_VALUES = {"STRING": "", "INT": 0, "FLOAT": 0.0, "BOOLEAN": False}


@dataclasses.dataclass
class Result:
    values: numpy.ndarray
    run: object  # A server.Run.
    engine: str  # See PC.find_engine.
    choices: dict  # These two are the notes of packs/habits.py in ComfyUI's process.
    counts: dict
    products: int = 0  # On ComfyUI's GPU.
    log: str = ""  # ComfyUI's lines from distorch, and the tab's note.
    gpus: list = dataclasses.field(default_factory=list)  # Of each sampler. Only shared_steps.py sets it.


class PC(pc.PC):
    def __init__(self, checkout, distorch, folder, real_packs, flags=(), sizes=()):
        self.FLAGS = flags
        self._sizes = sizes
        self._real_packs = real_packs
        self._read_defaults = functools.cache(self._ask_defaults)
        super().__init__(checkout, distorch, folder, {"UNEQUAL_FILE": str(folder / "gpu/unequal")})

    def install(self, checkout, folder, models):
        """The packs are copied, because in the repository they would be distorch's code."""
        models.mkdir(parents=True)
        for source in self._real_packs:
            shutil.copytree(source, self.base / "custom_nodes" / source.name, ignore=shutil.ignore_patterns(".git"))
        for file in self.base.glob("custom_nodes/**/*.py"):
            file.write_bytes(file.read_bytes() + b"\n# An update has changed this file.\n")
        return {
            path.name: shutil.copy(path, folder) for path in (*PACKS.glob("*.py"), SERVED_PACKS / "small_models.py")
        }, self._sizes

    def write_models(self):
        self.write_wildcard("a fox")
        self.run({"1": {"class_type": "WriteModels", "inputs": {"demo": str(DEMO / "demo.safetensors")}}})

    def write_wildcard(self, text):
        (self.base / "input/wildcard.txt").write_text(text, encoding="utf-8")

    def _ask_defaults(self, class_type):
        defaults = {}
        described = self.comfy.get(f"/object_info/{urllib.parse.quote(class_type)}")[class_type]
        for name, (kind, *rest) in described["input"].get("required", {}).items():
            options = rest[0] if rest else {}
            menu = kind if isinstance(kind, list) else options.get("options")
            default = options.get("default", EMPTY_VALUES.get(str(kind)))
            defaults[name] = menu[0] if menu and default not in menu else default
        return defaults

    def make_tag(self):
        return f"tag {next(self._numbers)}"

    def make(self, build, tag, seed=1):
        g = Workflow(self._read_defaults, tag, seed)
        g.name = str(next(self._numbers))
        g.kept = g.add("Keep", value=build(g), name=g.name)[0]
        return g

    def read_result(self, g, run):
        shown = run.outputs[g.kept]
        values = numpy.load(self.base / "output" / f"{g.name}.npy")
        return Result(values, run, self.find_engine(run), shown["choices"][0], shown["counts"][0])

    def compute(self, g, **extra_data):
        log = self.comfy.process.log
        start = log.stat().st_size
        before = self.comfy.get("/meter")["products"]
        result = self.read_result(g, *self.run(g, **extra_data))
        result.products = self.comfy.get("/meter")["products"] - before
        lines = [line for line in log.read_bytes()[start:].decode(errors="replace").splitlines() if "distorch" in line]
        result.log = "\n".join([*lines, self.read_status()["note"]])
        return result

    def compute_on_second_gpu(self, g, **extra_data):
        return self.compute(g, distorch_run_on=pc.SECOND_GPU, **extra_data)

    def compute_fresh(self, build, seed=1, choices=None):
        """Runs a workflow in ComfyUI with newly loaded models. Its impure nodes repeat some choices."""
        g = self.make(build, self.make_tag(), seed)
        for value in g.values():
            if value["inputs"].get("choice", 0) < 0:
                value["inputs"]["choice"] = choices[value["class_type"]]
        result = self.compute(g)
        assert not result.engine and result.products and numpy.isfinite(result.values).all(), result.log
        return result


class Case(unittest.TestCase):
    options: argparse.Namespace  # It has comfyui, distorch, seeds and folder.
    FLAGS = ()
    HAS_SWITCH_ON = False  # Between its tests.
    SIZES = ()  # Settings of the simulated PC.

    @classmethod
    def list_real_packs(cls):
        return []

    @classmethod
    def setUpClass(cls):
        folder = cls.options.folder / cls.__name__
        folder.mkdir()
        cls.pc = PC(cls.options.comfyui, cls.options.distorch, folder, cls.list_real_packs(), cls.FLAGS, cls.SIZES)
        cls.addClassCleanup(cls.pc.stop)
        cls.pc.write_models()

    def setUp(self):
        self.tag = self.pc.make_tag()

    def serve(self, build, seed=1, **extra_data):
        """Runs a workflow on the second GPU, with the models of this test's earlier prompts."""
        self.pc.comfy.post("/distorch/retry", {})  # Two misses in a row would suspend the workflow's jobs.
        return self.pc.compute_on_second_gpu(self.pc.make(build, self.tag, seed), **extra_data)

    def assert_like_fresh(self, result, build, seed=1):
        fresh = self.pc.compute_fresh(build, seed, result.choices)
        numpy.testing.assert_array_equal(result.values, fresh.values, result.log)
        return fresh

    def assert_served(self, *builds):
        """Runs workflows in order, each with a new seed.

        Each must be adopted, and have the values of a fresh ComfyUI.
        """
        results = [self.serve(build, seed) for seed, build in enumerate(builds)]
        for seed, (build, result) in enumerate(zip(builds, results)):
            self.assertEqual(result.engine, "comfyui", result.log)
            fresh = self.assert_like_fresh(result, build, seed)
            self.assertLessEqual(result.products, MAX_LOCAL_SHARE * fresh.products, result.log)
        return results

    def assert_queue_is_served(self, build, length=6):
        """Uses the switch with its default settings, after the second GPU has loaded the models."""
        self.pc.set_switch(True)
        try:
            self.serve(build, length)
            prompts = [self.pc.make(build, self.tag, seed) for seed in range(length)]
            results = [self.pc.read_result(*pair) for pair in zip(prompts, self.pc.run(*prompts))]
            status = self.pc.read_status()
        finally:
            self.pc.set_switch(self.HAS_SWITCH_ON)
        served = [seed for seed, result in enumerate(results) if result.engine == "comfyui"]
        self.assertTrue(served, status["records"][-length:])
        print(f"the second GPU took {len(served)} of {length} prompts", end=" ")
        self.assert_like_fresh(results[served[-1]], build, served[-1])
