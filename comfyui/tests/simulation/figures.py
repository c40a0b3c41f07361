# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares the core with the baselines, and measures its CPU time."""

import statistics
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


def compare(seeds, is_rough=False):
    """Returns the ratios of each queue, including the first one, for which no GPU is measured and no model loaded."""
    ratios = []
    for seed in seeds:
        drawn = household.draw(seed, is_rough)
        times = zip(World(drawn).run(), baselines.run_dispatcher(drawn), baselines.run_alone(drawn))
        ratios += [Ratios(own / dispatcher, own / alone, seed) for own, dispatcher, alone in times]
    return ratios


def find_percentile(values, percent):
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, len(ordered) * percent // 100)]


def run_long_queue(length):
    """Returns a world in which four GPUs have worked on the start of a long queue."""
    world = World(Household([GPU(name) for name in (OWN_GPU, "a", "b", "c")]))
    world.run_queue(make_queue("p", [Model("model")] * length), CPU_SECONDS)
    return world


def measure_cpu_seconds(lengths):
    """Returns the core's CPU time for an event with each length of the queue, as the median of alternating rounds."""
    rounds = [[run_long_queue(length) for length in lengths] for _ in range(CPU_ROUNDS)]
    return [statistics.median(world.core_seconds / world.event_count for world in worlds) for worlds in zip(*rounds)]
