# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Households of two GPUs in which something changes. Each function plays one scene, and returns its figure."""

import dataclasses
import itertools
import math
from typing import NamedTuple

from comfyui.scheduler import actions

from . import baselines, user
from .household import BREAK_SECONDS, GPU, OWN_GPU, VARIANTS, Household, Model, Prompt, make_queue
from .workflows import PACK_TEXT
from .world import World

MODEL = Model("model")
KLEIN = Model("klein", steps=4, step_seconds=1.2)
SDXL = Model("SDXL", steps=20, step_seconds=0.13, load_seconds=5.0, forwards_per_step=2)
OTHER_GPU = "attic"
PAUSE_SECONDS = 30.0  # The other GPU loads a model within this time.
WATCH_SECONDS = 1.0  # Between two looks at the tab or at the jobs.
NOTICE_SECONDS = 120.0  # The tab is watched until this long after a queue.

# Each of these is whether the other GPU is in ComfyUI's PC, and the variant of the settings.
PROCESSES = {"child": (True, "default"), "guest": (False, "default"), "agent": (False, "agent")}
CHILDREN = ("child", "guest")
ROUTES = ("queue", "faster GPU", "menu", "Run on", "picked image")
# The seconds from Run until a process freezes. The other GPU is twice as fast as ComfyUI's.
PHASES = {"idle": 0.0, "loading": 1.0, "sampling": 2.0, "decoding": 4.2}

# These are the arguments of each scene.
SLOWED_QUEUES = tuple(itertools.product(CHILDREN, (4, 20), (2.5, 4, 10), (2, 4, 6)))
RESTARTS = tuple(itertools.product((1.0, 4.9), (0, 5, PAUSE_SECONDS)))
FREEZES = (
    *itertools.product(CHILDREN, ROUTES, PHASES),
    *itertools.product(["agent"], ("menu", "Run on", "picked image"), PHASES),  # Only these give it a split model.
)
FROZEN_STARTS = (
    *(("child", route, "starting") for route in ROUTES),
    *(("guest", route, "data child starts") for route in ROUTES),
)
FROZEN_GUEST_STARTS = tuple(("guest", route, "starting") for route in ROUTES)
CRASHES = tuple(itertools.product(CHILDREN, ("queue", "menu"), ("starting", "sampling")))


class Freeze(NamedTuple):
    excess_seconds: float  # The time of the slowest prompt, less twice its time in ComfyUI alone.
    is_named: bool  # The tab has named the GPU as the cause, or no prompt was delayed.


def make_world(process, slowdown):
    is_local, variant = PROCESSES[process]
    return World(Household([GPU(OWN_GPU), GPU(OTHER_GPU, slowdown, is_local=is_local)], settings=VARIANTS[variant]))


def run_singles(world, name, count):
    """Returns the seconds of the last image."""
    for prompt in make_queue(name, [MODEL] * count):
        world.wait(PAUSE_SECONDS)
        seconds = world.run_queue([prompt])
    return seconds


def play_slowed_queue(process, steps, slowdown, length):
    """Returns the time of a short queue after the other GPU has become slower, divided by ComfyUI's alone."""
    model = Model("model", steps, step_seconds=4 / steps)
    world = make_world(process, 1.0)
    household = world.household
    household.queues = [make_queue("a", [model] * 6), make_queue("b", [model] * length)]
    world.run_queue(household.queues[0])
    world.wait(20)
    household.gpus[1].slowdown = slowdown
    return world.run_queue(household.queues[1]) / baselines.run_alone(household)[1]


def play_restart(forecast_error, pause_seconds):
    """Returns the speed of ten SDXL images after a restart of ComfyUI and one image, divided by the dispatcher's.

    The stored times are of another model. The dispatcher has loaded SDXL on both PCs. If the forecasts are too slow,
    sharing the single image seems worthwhile, after which neither ComfyUI nor the guest would have the model.
    """
    gpus = [GPU(OWN_GPU), GPU(OTHER_GPU, is_local=False)]
    queues = [make_queue(name, [SDXL] * 10) for name in "ab"]
    earlier = World(Household(gpus))
    earlier.run_queue(make_queue("klein", [KLEIN] * 6))
    earlier.wait(PAUSE_SECONDS)
    world = World(Household(gpus, queues, forecast_error=forecast_error), earlier.stored_times)
    world.run_queue([Prompt("single", SDXL)])
    world.wait(pause_seconds)
    return baselines.run_dispatcher(world.household)[1] / world.run_queue(queues[1])


def make_laptop():
    """Returns a laptop that sends its single images to a PC that is six times as fast, and the seconds of an image."""
    world = World(Household([GPU(OWN_GPU, 3.0), GPU(OTHER_GPU, 0.5, is_local=False)]))
    return world, run_singles(world, "usual", 3)


def play_break(seconds=BREAK_SECONDS):
    """Returns the time of a laptop's image after a break, divided by that of the image before it."""
    world, usual_seconds = make_laptop()
    world.wait(seconds)
    return world.run_queue([Prompt("after the break", MODEL)]) / usual_seconds


def _choose_other_gpu(world):
    world.settings = dataclasses.replace(world.settings, route=world.read_household().find(OTHER_GPU).key)


def _prepare_route(world, route):
    """Has both GPUs timed. Returns the prompts that then use the other GPU by a route."""
    world.run_queue(make_queue("earlier", [MODEL] * 6))
    if route == "picked image":
        _choose_other_gpu(world)
    run_singles(world, "single", 2)
    world.settings = world.household.settings
    world.wait(PAUSE_SECONDS)
    if route == "menu":
        _choose_other_gpu(world)
    if route == "queue":
        return make_queue("queued", [MODEL] * 6)
    seed = "single0" if route == "picked image" else ""
    return [Prompt("last", MODEL, seed=seed, run_on=OTHER_GPU if route == "Run on" else "")]


def _await_start(world):
    """Waits until the other GPU's child has begun to start."""
    while not world.children.is_starting(world.find_gpu(OTHER_GPU)):
        yield WATCH_SECONDS


def play_freeze(process, route, phase):
    """Freezes the process on the other GPU while prompts need it."""
    world = make_world(process, 0.5)
    prompts = _prepare_route(world, route)
    if phase == "data child starts":
        prompts = [prompt._replace(text=PACK_TEXT) for prompt in prompts]
    if phase not in PHASES:
        world.rest()
    elif phase == "loading":
        user.unload_models(world)
    notices = []

    def freeze_and_watch():
        if phase == "data child starts":
            while not world.children.freeze_data_childs_start():
                yield WATCH_SECONDS
        else:
            yield from _await_start(world) if phase == "starting" else [PHASES[phase]]
            world.freeze(world.find_gpu(OTHER_GPU))
        while not notices:
            yield WATCH_SECONDS
            notices.extend(_list_notices(world.read_tab()))

    world.spawn(freeze_and_watch())
    world.run_queue(prompts)
    world.wait(NOTICE_SECONDS)
    local_seconds = world.household.time_work(world.household.gpus[0], prompts[0]).seconds
    seconds = max(world.executor.seconds[prompt.id] for prompt in prompts)
    return Freeze(seconds - 2 * local_seconds, bool(notices) or seconds < 2 * local_seconds)


def _list_notices(tab):
    """Returns the tab's failures and setbacks that name the other GPU."""
    failures = (f"{failure['what']} {failure['gpus']}" for failure in tab["failures"])
    return [text for text in (tab["setback"], *failures) if OTHER_GPU in text]


def play_crash(process, route, phase):
    """Returns the seconds from the crash of a child during a queue until its GPU has finished a job."""
    world = make_world(process, 1.0)
    run_singles(world, "earlier", 1)
    world.wait(PAUSE_SECONDS)
    if phase == "starting":
        world.rest()
    if route == "menu":
        _choose_other_gpu(world)
    recoveries = []

    def crash_and_watch():
        yield from _await_start(world) if phase == "starting" else [PHASES[phase]]
        crash_time = world.now
        first = len(world.actions)
        world.children.crash(world.find_gpu(OTHER_GPU))
        while not any(map(_is_finished_job, world.actions[first:])):
            yield WATCH_SECONDS
        recoveries.append(world.now - crash_time)

    world.spawn(crash_and_watch())
    world.run_queue(make_queue("queued", [MODEL] * 10))
    return min(recoveries, default=math.inf)


def _is_finished_job(action):
    job = action.job if isinstance(action, actions.SendJob) else None
    return job is not None and job.purpose.is_for_prompt and job.has_sampled
