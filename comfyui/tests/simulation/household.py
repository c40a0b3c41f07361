# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The hardware and the work of a simulated household. The core and both baselines get their times from here."""

import dataclasses
import math
import random
from typing import NamedTuple

OWN_GPU = "ComfyUI"


class Model(NamedTuple):
    """Its times are those of a GPU with a slowdown of 1."""

    name: str
    steps: int = 8
    step_seconds: float = 1.0
    head_seconds: float = 0.2
    tail_seconds: float = 0.4
    load_seconds: float = 3.0
    copy_seconds: float = 0.0  # For another GPU's first job.


class Prompt(NamedTuple):
    id: str
    model: Model


class Outage(NamedTuple):
    """The times count from the start of each queue."""

    start: float
    end: float
    is_pause: bool = False  # The cluster reports a pause at once, and a loss only after some seconds.


@dataclasses.dataclass
class GPU:
    name: str
    slowdown: float = 1.0
    model_slowdowns: dict = dataclasses.field(default_factory=dict)  # Further factors, by the name of a model.
    outages: tuple = ()

    def find_outage(self, time):
        return next((outage for outage in self.outages if outage.start <= time < outage.end), None)


class Work(NamedTuple):
    head_seconds: float
    step_seconds: list
    tail_seconds: float

    @property
    def seconds(self):
        return self.head_seconds + sum(self.step_seconds) + self.tail_seconds


@dataclasses.dataclass
class Household:
    gpus: list  # ComfyUI's own is first.
    queues: list = dataclasses.field(default_factory=list)
    noise: float = 0.0  # The standard deviation of the logarithm of each step's time.
    replay_seconds: float = 0.0
    slow_step_seconds: float = 0.0  # They are added to the second step of a job that has loaded its model.
    max_waiting: float = math.inf  # The client keeps at most so many prompts waiting in ComfyUI.
    max_children: float = math.inf  # So many fit into RAM.

    def time_work(self, gpu, prompt):
        """Returns a prompt's times with its model loaded. Equal arguments give equal noise."""
        model = prompt.model
        slowdown = gpu.slowdown * gpu.model_slowdowns.get(model.name, 1.0)
        steps = [model.step_seconds * slowdown] * model.steps
        if self.noise:
            draws = random.Random(f"{gpu.name} {prompt.id}")
            steps = [seconds * draws.lognormvariate(0, self.noise) for seconds in steps]
        return Work(model.head_seconds * slowdown, steps, model.tail_seconds * slowdown)


def make_queue(name, models):
    return [Prompt(f"{name}{position}", model) for position, model in enumerate(models)]


def _draw_between(draws, low, high):
    return math.exp(draws.uniform(math.log(low), math.log(high)))


def _draw_model(draws, name, is_rough):
    steps = draws.choice([4, 8, 20, 30])
    seconds = _draw_between(draws, 3, 30)
    return Model(
        name,
        steps,
        step_seconds=seconds / steps,
        head_seconds=draws.uniform(0, 0.1) * seconds,
        tail_seconds=draws.uniform(0.01, 0.15) * seconds,
        load_seconds=draws.uniform(1, 10),
        copy_seconds=draws.choice([0, 0, draws.uniform(10, 120)]) if is_rough else 0.0,
    )


def _draw_queue(draws, name, models):
    """Returns prompts with one model, with one model after another, with models in turn, or in random order."""
    length = draws.randint(4, 40)
    pattern = draws.choice(["one", "one", "runs", "alternating", "random"])
    if pattern == "one":
        return make_queue(name, [draws.choice(models)] * length)
    if pattern == "runs":
        return make_queue(name, [models[position * len(models) // length] for position in range(length)])
    if pattern == "alternating":
        return make_queue(name, [models[position % len(models)] for position in range(length)])
    return make_queue(name, draws.choices(models, k=length))


def draw(seed, is_rough=False):
    """Returns a household with 2 to 8 GPUs whose speeds differ by up to five times, and two queues.

    It has free replays and steady speeds, unless it is rough. A rough one also has copies, pauses and losses.
    """
    draws = random.Random(seed)
    models = [_draw_model(draws, f"model {number}", is_rough) for number in range(draws.randint(1, 4))]
    names = [OWN_GPU, *(f"gpu {number}" for number in range(1, draws.choice([2, 2, 2, 3, 3, 4, 4, 5, 6, 7, 8])))]
    gpus = []
    for name in names:
        model_slowdowns = {model.name: draws.uniform(0.85, 1.15) for model in models}
        gpus.append(GPU(name, _draw_between(draws, 0.45, 2.25), model_slowdowns))
    household = Household(gpus, [_draw_queue(draws, name, models) for name in "ab"])
    if is_rough:
        household.noise = draws.uniform(0.02, 0.2)
        household.replay_seconds = draws.uniform(0.05, 0.6)
        household.slow_step_seconds = draws.uniform(0, 5)
        for gpu in gpus[1:]:
            if draws.random() < 0.3:
                start = draws.uniform(0, 60)
                gpu.outages = (Outage(start, start + draws.uniform(5, 120), is_pause=draws.random() < 0.5),)
    return household
