# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Draws sequences of prompts for packs/hidden.py, and predicts the results of ComfyUI alone.

The prompts load no diffusion model and need no reference prompt, so a sequence is cheap.
"""

import collections
import dataclasses
import os
import random

import numpy
from safetensors.torch import load, save

LENGTH = 3
# The child restarts after a native write, and after a variable that only ComfyUI has set. That takes as long as ten
# sequences, so only this share of them ends with such a prompt.
RESTART_SHARE = 0.05
# The tab's name for each kind of variable.
VARIABLES = {
    "module": "hidden.total",
    "class": "hidden.Totals.total",
    "closure": "hidden.accumulate",
    "lru_cache": "hidden.find_box",
}
NAMES = {**VARIABLES, "object": "self.total", "generator": "hidden.generator", "file": "number.bin"}
ACTIONS = {
    **dict.fromkeys((*VARIABLES, "object"), ("read", "add", "set")),
    "generator": ("draw",),
    "global generator": ("draw",),
    "file": ("read", "edit"),
    "model file": ("set",),
}
UPSCALER = "replaced.safetensors"


@dataclasses.dataclass(frozen=True)
class Step:
    """One prompt. Calling it adds its nodes to a Workflow."""

    sequence: int
    index: int
    kind: str
    action: str
    amount: int  # It is positive and below the earlier ones of its sequence, so that a write changes the number.

    @property
    def seed(self) -> int:
        return 10 * self.sequence + self.index

    @property
    def must_be_adopted(self) -> bool:
        return self.action == "read" and self.kind != "object" or self.kind == "model file"

    @property
    def cause(self) -> str:
        """The variable or the file that ComfyUI must name, or ""."""
        must_stay = self.action in ("add", "edit", "draw") or (self.kind, self.action) == ("file", "set")
        return NAMES.get(self.kind, "") if must_stay else ""

    def __call__(self, g):
        counts = [g.add("CountRuns", sequence=self.sequence, seed=seed) for seed in (self.seed, -1)]
        seed = g.add("ResetState", is_first=self.index == 0, seed=self.seed)
        model = g.add("LoadOwnModel", choice=0)
        image = g.add("EmptyImage", width=8, height=8, color=0x4080C0)
        # After this run without state, no change is its class's second in a row, which would end the child.
        source = g.add("UseState", model=model, image=image, kind="model file", seed=seed)
        inputs = {"kind": self.kind, "amount": self.amount, "seed": seed}
        if self.action == "edit":  # ComfyUI has adopted the first node, so the job has begun before the edit.
            source = g.add("EditState", image=source, **inputs)
        name = f"state{self.sequence}"  # ComfyUI makes a new object for a new id.
        g[name] = g.pop(g.add("UseState", model=model, image=source, action=self.action, **inputs)[0])
        if self.kind == "model file":
            image = upscale(g, image)
        return g.add("CollectNumbers", found=[name, 0], runs=counts[0], cached_runs=counts[1], image=image)


def upscale(g, image):
    return g.add("ImageUpscaleWithModel", upscale_model=g.add("UpscaleModelLoader", model_name=UPSCALER), image=image)


def draw_steps(sequence: int) -> list[Step]:
    """The steps use at most two kinds, so that a later one often reads the result of an earlier one."""
    rng = random.Random(sequence)
    kinds = rng.choices(list(ACTIONS), k=2)
    drawn = [(kind, rng.choice(ACTIONS[kind])) for kind in rng.choices(kinds, (3, 1), k=LENGTH)]
    if rng.random() < RESTART_SHARE:
        drawn[-1] = rng.choice([("file", "set"), (rng.choice(list(VARIABLES)), "edit")])
    amounts = sorted(rng.sample(range(1, 200), LENGTH), reverse=True)
    return [Step(sequence, index, *pair, amounts[index]) for index, pair in enumerate(drawn)]


class Oracle:
    """The state that ComfyUI alone would have during one sequence."""

    def __init__(self, first_seed: int) -> None:
        self.numbers: collections.Counter[str] = collections.Counter()  # By kind.
        self._generator = random.Random(first_seed)
        self._global_generator = numpy.random.RandomState(first_seed)

    def predict(self, step: Step) -> list[int]:
        """Returns the number that UseState finds, and the counts of both CountRuns."""
        if step.kind == "generator":
            self.numbers[step.kind] = self._generator.randrange(1000)
        elif step.kind == "global generator":
            self.numbers[step.kind] = self._global_generator.randint(1000)
        elif step.action == "add":
            self.numbers[step.kind] += step.amount
        elif step.action != "read" and step.kind != "model file":
            self.numbers[step.kind] = step.amount
        return [self.numbers[step.kind], step.index + 1, 1]


class Upscalers:
    """Two versions of a model file, with the first pixel that a fresh ComfyUI computes with each."""

    def __init__(self, pc) -> None:
        folder = pc.base / "models/upscale_models"
        weights = load((folder / "twice.safetensors").read_bytes())
        self._path = folder / UPSCALER
        self._files = [save({name: scale * weight for name, weight in weights.items()}) for scale in (1.0, 0.5)]
        self._writes = 0
        self._pixels = []
        for _ in self._files:
            self._write()
            image = pc.compute_fresh(lambda g: upscale(g, g.add("EmptyImage", width=8, height=8, color=0x4080C0)))
            self._pixels.append(image.values[0, 0, 0].tolist())
        assert self._pixels[0] != self._pixels[1]

    def replace(self) -> list[float]:
        """Writes the other version, and returns its pixel."""
        return self._pixels[self._write()]

    def _write(self) -> int:
        version = self._writes % 2
        self._writes += 1
        new = self._path.with_suffix(".new")
        new.write_bytes(self._files[version])
        os.utime(new, (self._writes, self._writes))
        new.replace(self._path)
        return version
