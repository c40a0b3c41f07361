# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints the simulation's figures, and fails if one misses its target."""

import argparse
import importlib
import pathlib
import sys
import types

TESTS = pathlib.Path(__file__).resolve().parents[1]


def import_figures():
    """Imports the core without the pack's start, which needs ComfyUI."""
    sys.dont_write_bytecode = True
    sys.modules["comfyui"] = types.ModuleType("comfyui")
    sys.modules["comfyui"].__path__ = [str(TESTS.parent)]
    sys.path[0] = str(TESTS)
    return importlib.import_module("simulation.figures")


def report(name, value, limit=None):
    """Returns whether the value meets its limit."""
    is_met = limit is None or value <= limit
    target = "" if limit is None else f"  target at most {limit}{'' if is_met else '  MISSED'}"
    print(f"  {name:58}{value:7.3f}{target}", flush=True)
    return is_met


def report_households(figures, ratios, limits):
    to_dispatcher = [each.to_dispatcher for each in ratios]
    to_alone = [each.to_alone for each in ratios]
    worst_seed = max(ratios, key=lambda each: each.to_alone).seed
    return [
        report("queue time / the dispatcher's, median", figures.find_percentile(to_dispatcher, 50), limits[0]),
        report("queue time / the dispatcher's, 95th percentile", figures.find_percentile(to_dispatcher, 95), limits[1]),
        report("queue time / ComfyUI's alone, median", figures.find_percentile(to_alone, 50)),
        report(f"queue time / ComfyUI's alone, highest (seed {worst_seed})", max(to_alone), limits[2]),
    ]


def main():
    parser = argparse.ArgumentParser(prog="simulation", description=__doc__)
    parser.add_argument("--households", type=int, default=1000, help="with steady speeds; a fifth as many are rough")
    parser.add_argument("--seed", type=int, default=1, help="of the first household")
    arguments = parser.parse_args()
    if arguments.households < 5:
        parser.error("--households must be at least 5")
    figures = import_figures()
    seeds = range(arguments.seed, arguments.seed + arguments.households)
    print(f"{len(seeds)} households with free replays and steady speeds, two queues each")
    results = report_households(figures, figures.compare(seeds), (1.0, 1.1, 1.03))
    rough_seeds = seeds[: len(seeds) // 5]
    print(f"{len(rough_seeds)} households with replays, noise, slow steps, copies, pauses and losses")
    report_households(figures, figures.compare(rough_seeds, is_rough=True), (None, None, None))
    short_seconds, long_seconds = figures.measure_cpu_seconds((200, 2000))
    print("the core's CPU time for an event")
    report("with 200 waiting prompts, in ms", 1000 * short_seconds)
    results.append(report("with 2,000 waiting prompts / with 200", long_seconds / short_seconds, 1.5))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
