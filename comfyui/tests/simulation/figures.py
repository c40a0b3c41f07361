# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the core with the baselines, and measures its CPU time."""

import statistics
import time
from typing import NamedTuple

from . import baselines, household
from .household import GPU, OWN_GPU, Household, Model, make_queue
from .world import World

CPU_ROUNDS = 7
CPU_SECONDS = 120.0  # Of virtual time, in which neither queue gets shorter than the core's window.


class Ratios(NamedTuple):
    """The time of one queue divided by each baseline's."""

    to_dispatcher: float
    to_alone: float
    seed: int


def play(drawn):
    """Returns the seconds of each of a household's queues. An error names the seed."""
    try:
        return World(drawn).run()
    except Exception as error:
        error.add_note(f"This is the household with the seed {drawn.seed}.")
        raise


def compare(seeds, is_rough=False, variant="default"):
    """Returns the ratios of each queue, including the first one, for which no GPU is measured and no model loaded."""
    ratios = []
    for seed in seeds:
        drawn = household.draw(seed, is_rough, variant)
        times = zip(play(drawn), baselines.run_dispatcher(drawn), baselines.run_alone(drawn))
        ratios += [Ratios(own / dispatcher, own / alone, seed) for own, dispatcher, alone in times]
    return ratios


def compare_evenings(seeds, variant="default"):
    """Returns the ratios of each evening's total wait."""
    ratios = []
    for seed in seeds:
        drawn = household.draw_evening(seed, variant=variant)
        own = sum(play(drawn))
        ratios.append(Ratios(own / sum(baselines.run_dispatcher(drawn)), own / sum(baselines.run_alone(drawn)), seed))
    return ratios


def play_faulty(seed, variant="default"):
    """Returns the world after a faulty evening and a rest. Raises Violation if the core breaks an invariant."""
    world = World(household.draw_faulty(seed, variant))
    world.run()
    world.rest()
    return world


def find_percentile(values, percent):
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, len(ordered) * percent // 100)]


def run_long_queue(length, stop_seconds=CPU_SECONDS):
    """Has four GPUs work on the start of a long queue. Returns the core's mean CPU time for an event."""
    world = World(Household([GPU(name) for name in (OWN_GPU, "a", "b", "c")]))
    step = world.scheduler.step
    seconds = []

    def step_and_measure(now, event):
        began = time.process_time()
        chosen = step(now, event)
        seconds.append(time.process_time() - began)
        return chosen

    world.scheduler.step = step_and_measure
    world.run_queue(make_queue("p", [Model("model")] * length), stop_seconds)
    return statistics.mean(seconds)


def measure_cpu_seconds(lengths):
    """Returns the core's CPU time for an event with each length of the queue, as the median of alternating rounds."""
    rounds = [[run_long_queue(length) for length in lengths] for _ in range(CPU_ROUNDS)]
    return [statistics.median(seconds) for seconds in zip(*rounds)]
