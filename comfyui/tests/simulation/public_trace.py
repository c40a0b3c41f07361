# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Evenings on two equal GPUs, drawn from the shares of Alibaba's public trace GenTD26 (github.com/alibaba/clusterdata).

The shares are those of its 559 sessions with 10 to 100 requests. A pause of 30 minutes ends a session. The trace is
of a hosted service, so each request's images become a queue here. All properties of a Run are drawn independently.
"""

import math
import random
from typing import NamedTuple

from comfyui.scheduler import events

from . import baselines
from .household import BREAK_SECONDS, GPU, OWN_GPU, VARIANTS, Household, Model, Prompt
from .world import World

RUNS = 15  # Of the median session.
IMAGE_COUNTS = {1: 43, 2: 9, 4: 26, 8: 21}  # With their percentage of the requests.
TEXT_SHARE = 0.66  # Of the requests change the text.
CHECKPOINT_SHARE = 0.23
LORA_SHARE = 0.29  # Of the requests use a LoRA.
BREAK_SHARE = 0.03
MEDIAN_THINK_SECONDS = 42.0
THINK_DEVIATION = 1.19  # Of the logarithm. The quartiles are 20 s and 99 s.
EDIT_SECONDS = 5.0  # From an edit to its Run. This is an assumption.

# These are the times of the simulated RTX 3060 in `bench evening`, with a disk of 2 GB/s. The tail includes saving.
SDXL = Model("SDXL", 20, step_seconds=0.66, head_seconds=0.03, tail_seconds=0.85, load_seconds=5.0, forwards_per_step=2)
KLEIN = Model("klein", 4, step_seconds=1.72, head_seconds=0.2, tail_seconds=0.85, load_seconds=2.7, has_tokens=True)
READ_SECONDS = {SDXL.name: 3.5, KLEIN.name: 2.0}  # That disk needs this part of each load for 6.9 GB and for 4.1 GB.


def add_file_cache(model):
    """Returns a model whose file is read only once in each PC. Otherwise each process pays for its own read."""
    return model._replace(read_seconds=READ_SECONDS[model.name])


class Waits(NamedTuple):
    """The seconds of each Run."""

    own: list
    dispatcher: list
    alone: list

    @property
    def to_dispatcher(self):
        return sum(self.own) / sum(self.dispatcher)

    @property
    def to_alone(self):
        return sum(self.own) / sum(self.alone)

    @property
    def worst_to_alone(self):
        return max(own / alone for own, alone in zip(self.own, self.alone))


def _draw_pause(draws):
    if draws.random() < BREAK_SHARE:
        return BREAK_SECONDS
    seconds = draws.lognormvariate(math.log(MEDIAN_THINK_SECONDS), THINK_DEVIATION)
    return min(max(seconds, EDIT_SECONDS), 600.0)  # A longer pause is a break.


def draw_evening(seed, model, variant="default", is_one_pc=False):
    """Returns two equal GPUs with an evening. Each change of the checkpoint picks a new one, with or without a LoRA."""
    draws = random.Random(f"trace {seed}")
    household = Household([GPU(OWN_GPU), GPU("attic", is_local=is_one_pc)], settings=VARIANTS[variant], seed=seed)
    workflow = Prompt("", model)
    for number in range(RUNS):
        if number == 0 or draws.random() < CHECKPOINT_SHARE:
            strength = 0.8 if draws.random() < LORA_SHARE else 0.0
            workflow = workflow._replace(model=model._replace(name=f"{model.name} {number}"), lora_strength=strength)
        if draws.random() < TEXT_SHARE:
            workflow = workflow._replace(text=workflow.text + 1)
        (count,) = draws.choices(list(IMAGE_COUNTS), weights=IMAGE_COUNTS.values())
        household.queues.append([workflow._replace(id=f"{number}.{position}") for position in range(count)])
        household.pauses.append(_draw_pause(draws))
    return household


def play(household):
    """Returns the seconds of each Run. The page reports each edit before its Run."""
    world = World(household)
    waits = []
    for queue, pause in zip(household.queues, household.pauses):
        world.guess = queue[0]._replace(id="", seed=queue[0].id)
        world.post(events.UserPresent())
        world.tick_soon()
        world.wait(EDIT_SECONDS)
        waits.append(world.run_queue(queue))
        world.wait(pause - EDIT_SECONDS)
    return waits


def compare(seeds, model, variant="default", is_one_pc=False):
    """Returns the waits of all evenings together."""
    waits = Waits([], [], [])
    for seed in seeds:
        household = draw_evening(seed, model, variant, is_one_pc)
        waits.own.extend(play(household))
        waits.dispatcher.extend(baselines.run_dispatcher(household))
        waits.alone.extend(baselines.run_alone(household))
    return waits
