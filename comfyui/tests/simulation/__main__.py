# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prints the simulation's figures, and fails if one misses its target or if the core breaks an invariant."""

import argparse
import importlib
import itertools
import pathlib
import sys
import types

TESTS = pathlib.Path(__file__).resolve().parents[1]
NO_LIMITS = (None, None, None)


def import_simulation(module):
    """Imports a module of this package, and the core, without the pack's start, which needs ComfyUI."""
    sys.dont_write_bytecode = True
    sys.modules["comfyui"] = types.ModuleType("comfyui")
    sys.modules["comfyui"].__path__ = [str(TESTS.parent)]
    sys.path[0] = str(TESTS)
    return importlib.import_module(f"simulation.{module}")


def report(name, value, limit=None, is_minimum=False):
    """Returns whether the value meets its limit."""
    is_met = limit is None or (round(value, 3) >= limit if is_minimum else round(value, 3) <= limit)
    target = f"  target at {'least' if is_minimum else 'most'} {limit}{'' if is_met else '  MISSED'}"
    print(f"  {name:58}{value:8.3f}{'' if limit is None else target}", flush=True)
    return is_met


def report_households(figures, ratios, limits):
    to_dispatcher = [each.to_dispatcher for each in ratios]
    to_alone = [each.to_alone for each in ratios]
    worst_seed = max(ratios, key=lambda each: each.to_alone).seed
    return [
        report("time / the dispatcher's, median", figures.find_percentile(to_dispatcher, 50), limits[0]),
        report("time / the dispatcher's, 95th percentile", figures.find_percentile(to_dispatcher, 95), limits[1]),
        report("time / ComfyUI's alone, median", figures.find_percentile(to_alone, 50)),
        report(f"time / ComfyUI's alone, highest (seed {worst_seed})", max(to_alone), limits[2]),
    ]


def run_queues(figures, seeds, variant):
    print(f"{len(seeds)} households with free adoptions and steady speeds, two queues each")
    return report_households(figures, figures.compare(seeds, variant=variant), (1.0, 1.1, 1.03))


def run_rough_queues(figures, seeds, variant):
    print(f"{len(seeds)} households with adoptions, noise, slow steps, copies, pauses and losses, two queues each")
    return report_households(figures, figures.compare(seeds, is_rough=True, variant=variant), NO_LIMITS)


def run_evenings(figures, seeds, variant):
    print(f"{len(seeds)} evenings with free adoptions and steady speeds, by their total waits")
    return report_households(figures, figures.compare_evenings(seeds, variant), NO_LIMITS)


def run_trace(figures, seeds, variant):
    public_trace = import_simulation("public_trace")
    models = (public_trace.SDXL, public_trace.KLEIN)
    results = []
    for title, is_one_pc, played, limits in (
        ("on two equal PCs", False, models, (0.95, 1.03)),
        ("in one PC, whose processes share no file cache", True, models, (0.95, 0.95)),
        ("in one PC with a file cache", True, map(public_trace.add_file_cache, models), (0.88, 0.90)),
    ):
        print(f"{len(seeds)} evenings from the shares of a public trace, {title}")
        for model, limit in zip(played, limits):
            waits = public_trace.compare(seeds, model, variant, is_one_pc)
            results.append(report(f"{model.name}: total wait / the dispatcher's", waits.to_dispatcher, limit))
            report(f"{model.name}: total wait / ComfyUI's alone", waits.to_alone)
            report(f"{model.name}: worst Run / ComfyUI's alone", waits.worst_to_alone)
    return results


def run_faults(figures, seeds, variant):
    print(f"{len(seeds)} evenings with faults and random clicks")
    failed_count = 0
    for seed in seeds:
        try:
            figures.play_faulty(seed, variant)
        except Exception as error:
            print(f"  seed {seed}: {error!r}")
            failed_count += 1
    return [report("evenings that break an invariant", failed_count, 0)]


def run_changes(figures, seeds, variant):
    scenes = import_simulation("scenes")
    print("two GPUs after a change, as the worst of each scene's cases")
    slowed = max(itertools.starmap(scenes.play_slowed_queue, scenes.SLOWED_QUEUES))
    restarted = min(itertools.starmap(scenes.play_restart, scenes.RESTARTS))
    return [
        report("a short queue after a GPU has slowed / ComfyUI's alone", slowed, 1.03),
        report("ten SDXL images after a restart, speed / the dispatcher's", restarted, 0.8, is_minimum=True),
        report("a laptop's image after 15 minutes / the one before", scenes.play_break(), 1.2),
    ]


def run_failures(figures, seeds, variant):
    scenes = import_simulation("scenes")
    results = []
    for subject, cases in (
        ("processes that freeze", scenes.FREEZES + scenes.FROZEN_STARTS),
        ("guests that freeze during their start", scenes.FROZEN_GUEST_STARTS),
    ):
        print(f"{len(cases)} {subject}")
        freezes = list(itertools.starmap(scenes.play_freeze, cases))
        excess_seconds = max(freeze.excess_seconds for freeze in freezes)
        results.append(report("longest prompt less twice its local time, in s", excess_seconds, 60))
        results.append(report("delays that the tab does not name", sum(not each.is_named for each in freezes), 0))
    print(f"{len(scenes.CRASHES)} children that crash once")
    seconds = max(itertools.starmap(scenes.play_crash, scenes.CRASHES))
    return [*results, report("longest time until a job has finished, in s", seconds, 120)]


def run_cpu(figures, seeds, variant):
    short_seconds, long_seconds = figures.measure_cpu_seconds((200, 2000))
    print("the core's CPU time for an event, with the default settings")
    report("with 200 waiting prompts, in ms", 1000 * short_seconds)
    return [report("with 2,000 waiting prompts / with 200", long_seconds / short_seconds, 1.5)]


PARTS = {
    "queues": run_queues,
    "rough": run_rough_queues,
    "evenings": run_evenings,
    "trace": run_trace,
    "faults": run_faults,
    "changes": run_changes,
    "failures": run_failures,
    "cpu": run_cpu,
}
HOUSEHOLDS = {"queues": 1000, "trace": 30}  # The other parts have 200.


def main():
    figures = import_simulation("figures")
    parser = argparse.ArgumentParser(prog="simulation", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; the default is all")
    parser.add_argument("--households", type=int, help=f"of each part; the default is 200, except {HOUSEHOLDS}")
    parser.add_argument("--seed", type=int, default=1, help="of the first household")
    parser.add_argument(
        "--variant", choices=figures.household.VARIANTS, default="default", help="of the households' settings"
    )
    arguments = parser.parse_args()
    if arguments.households is not None and arguments.households < 1:
        parser.error("--households must be at least 1")
    if unknown := sorted(set(arguments.parts) - PARTS.keys()):
        parser.error(f"there is no part {unknown[0]}: choose from {', '.join(PARTS)}")
    results = []
    for part in arguments.parts or PARTS:
        count = arguments.households or HOUSEHOLDS.get(part, 200)
        results += PARTS[part](figures, range(arguments.seed, arguments.seed + count), arguments.variant)
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
