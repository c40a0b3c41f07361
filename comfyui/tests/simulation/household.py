# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The hardware and the work of a simulated household. The core and both baselines get their times from here."""

import dataclasses
import math
import random
from typing import NamedTuple

from comfyui.scheduler.options import AUTOMATIC, Settings

OWN_GPU = "ComfyUI"
PAUSE_SECONDS = 120.0  # Between two queues.
BREAK_SECONDS = 900.0
FAULT_RATE = 0.1  # Of a faulty household.

# A new setup stores these.
DEFAULT = Settings(uses_other_gpus=True, route=AUTOMATIC, shares_images=True, divides_videos=True)
# In the variant agent, no GPU has a worker, so only split models leave ComfyUI.
VARIANTS = {"default": DEFAULT, "agent": dataclasses.replace(DEFAULT, allows_direct_jobs=False)}


class Model(NamedTuple):
    """Its times are those of a GPU with a slowdown of 1."""

    name: str
    steps: int = 8
    step_seconds: float = 1.0
    head_seconds: float = 0.2
    tail_seconds: float = 0.4
    load_seconds: float = 3.0
    read_seconds: float = 0.0  # The file cache saves later processes in ComfyUI's PC this part of a load.
    copy_seconds: float = 0.0  # For another GPU's first job.
    forwards_per_step: int = 1  # It is 2 with guidance, which two GPUs can share.
    has_tokens: bool = False  # Its file is that of a transformer.
    refusal: str = ""  # A clause on why its first block cannot be divided by tokens after all.
    frames: int = 1


class Prompt(NamedTuple):
    id: str
    model: Model
    seed: str = ""  # Prompts with equal seeds make the same image. The default is the id.
    text: int = 0
    lora_strength: float = 0.0
    megapixels: float = 1.0
    has_sound: bool = False  # Only ComfyUI can read that sound.
    has_showing_sampler: bool = False  # A worker may refuse such a sampler.
    has_drawn_seed: bool = False  # A pack's node draws the seed at each turn, so all such prompts look equal.
    run_on: str = ""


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
    is_local: bool = True  # It is in ComfyUI's PC, and gets a child. Otherwise its PC accepts a guest child.
    slot_rate: float = 0.0  # As its agent reports it. Only the forecasts see it.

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
    pauses: list = dataclasses.field(default_factory=list)  # The seconds after each queue, if not PAUSE_SECONDS.
    settings: Settings = DEFAULT
    seed: int = 0  # Of the faults.
    fault_rate: float = 0.0  # The probability of a fault in each child's start, job and prompt. The user also clicks.
    noise: float = 0.0  # The standard deviation of the logarithm of each step's time.
    adoption_seconds: float = 0.0
    slow_step_seconds: float = 0.0  # They are added to the second step of a job that has loaded its model.
    max_waiting: float = math.inf  # The client keeps at most so many prompts waiting in ComfyUI.
    forecast_error: float = 1.0  # The coordinator's forecasts are this multiple of the real times, on all GPUs.
    max_children: float = math.inf  # So many fit into RAM.

    def time_work(self, gpu, prompt):
        """Returns a prompt's times with its model loaded. Equal arguments give equal noise."""
        model = prompt.model
        slowdown = gpu.slowdown * gpu.model_slowdowns.get(model.name, 1.0) * prompt.megapixels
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


def draw(seed, is_rough=False, variant="default"):
    """Returns a household with 2 to 8 GPUs whose speeds differ by up to five times, and two queues.

    It has free adoptions and steady speeds, unless it is rough. A rough one also has copies, pauses and losses.
    """
    draws = random.Random(seed)
    models = [_draw_model(draws, f"model {number}", is_rough) for number in range(draws.randint(1, 4))]
    names = [OWN_GPU, *(f"gpu {number}" for number in range(1, draws.choice([2, 2, 2, 3, 3, 4, 4, 5, 6, 7, 8])))]
    gpus = []
    for name in names:
        model_slowdowns = {model.name: draws.uniform(0.85, 1.15) for model in models}
        gpus.append(GPU(name, _draw_between(draws, 0.45, 2.25), model_slowdowns))
    layout = random.Random(f"layout {seed}")
    models = [model._replace(forwards_per_step=layout.choice([1, 2])) for model in models]
    for gpu in gpus[1:]:
        gpu.is_local = layout.random() < 0.5
    kinds = random.Random(f"kinds {seed}")
    for index, model in enumerate(models):
        if kinds.random() < 0.5:
            models[index] = model._replace(has_tokens=True, refusal=kinds.choice(["", "", "", "it has a cache"]))
    queues = [_draw_queue(draws, name, models) for name in "ab"]
    household = Household(gpus, queues, settings=VARIANTS[variant], seed=seed)
    if is_rough:
        household.noise = draws.uniform(0.02, 0.2)
        household.adoption_seconds = draws.uniform(0.05, 0.6)
        household.slow_step_seconds = draws.uniform(0, 5)
        for gpu in gpus[1:]:
            if draws.random() < 0.3:
                start = draws.uniform(0, 60)
                gpu.outages = (Outage(start, start + draws.uniform(5, 120), is_pause=draws.random() < 0.5),)
    return household


def _edit(draws, prompt, models):
    """Returns the workflow after the user has looked at an image. Often only the seed changes."""
    edits = [
        {},
        {"text": prompt.text + 1},
        {"lora_strength": draws.choice([0.0, 0.5, 0.8])},
        {"megapixels": draws.choice([0.5, 1.0, 2.0])},
        {"model": draws.choice(models)},
    ]
    return prompt._replace(**draws.choices(edits, weights=[6, 8, 2, 1, 2])[0])


def draw_evening(seed, is_rough=False, variant="default"):
    """Returns the household of draw with an evening: 8 to 16 clicks on Run, with edits and pauses between them.

    Most clicks queue one prompt. Some repeat an earlier image, and some follow a break.
    """
    household = draw(seed, is_rough, variant)
    draws = random.Random(f"evening {seed}")
    models = sorted({prompt.model for queue in household.queues for prompt in queue})
    workflow = Prompt("", draws.choice(models))
    household.queues = []
    for number in range(draws.randint(8, 16)):
        earlier = [prompt for queue in household.queues for prompt in queue if not prompt.seed][:-1]
        if earlier and household.queues[-1][0].seed == "" and draws.random() < 0.15:
            picked = draws.choice(earlier)
            household.queues.append([picked._replace(id=f"{number}.0", seed=picked.id)])
        else:
            workflow = _edit(draws, workflow, models)
            count = draws.choice([1, 1, 1, 1, 2, 4, 8])
            household.queues.append([workflow._replace(id=f"{number}.{position}") for position in range(count)])
        household.pauses.append(BREAK_SECONDS if draws.random() < 0.1 else _draw_between(draws, 3, 90))
    return household


def draw_faulty(seed, variant="default"):
    """Returns a rough evening with at most four GPUs, in which children, jobs and prompts fail, and the user clicks."""
    household = draw_evening(seed, is_rough=True, variant=variant)
    household.gpus = household.gpus[:4]
    household.fault_rate = FAULT_RATE
    if seed % 2:  # Equal GPUs share steps most often.
        household.gpus[1].slowdown = household.gpus[0].slowdown
    draws = random.Random(f"prompts {seed}")
    for queue in household.queues:
        changes = [{}, {"has_sound": True}, {"has_showing_sampler": True}]
        changes.append({"run_on": draws.choice(household.gpus[1:]).name})
        (change,) = draws.choices(changes, weights=[8, 2, 2, 1])
        queue[:] = [prompt._replace(**change) for prompt in queue]
    return household
