# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays the user and the other surprises of a faulty household, at random times during a queue or soon after it."""

import dataclasses

from comfyui.scheduler import events, options

from .children import AGENT


def cancel_prompt(world):
    world.executor.is_interrupted = True


def delete_prompt(world):
    if world.queue:
        world.places[world.queue.pop().id] = None


def try_again(world):
    world.post(events.RetryRequested())


def unload_models(world):
    world.executor.must_empty_cache = True
    if not world.post(events.FreeRequested({"unload_models": True, "free_memory": True})):
        world.unload(AGENT)


def change_setting(world):
    """The household's own settings return with the next change."""
    gpu = world.faults.choice(world.read_household().gpus)
    changes = [{"route": route} for route in (options.THIS_GPU, options.ALL_TOGETHER, gpu.key)]
    changes += [{"uses_other_gpus": False}, {"samples_ahead": False}, {"allows_direct_jobs": False}]
    changes += [{"prepares_next": True}, {"shares_images": True}, {"shares_images": False}]
    change = world.faults.choice(changes) if world.settings == world.household.settings else {}
    world.settings = dataclasses.replace(world.household.settings, **change)


def change_file(world):
    world.post(events.FilesChanged())


def toggle_exclusion(world):
    world.excluded = () if world.excluded else (world.faults.choice(world.household.gpus[1:]).name,)
    world.executor.must_empty_cache |= bool(world.excluded)


def crash_child(world):
    world.children.crash_one()


def break_driver(world):
    world.post(events.DriverFailed())


def restart_other_pcs(world):
    world.children.lose_guests()


SURPRISES = (cancel_prompt, delete_prompt, try_again, unload_models, change_file, toggle_exclusion)
SURPRISES += (change_setting, change_setting, crash_child, break_driver, restart_other_pcs)


def click(world):
    while world.faults.random() < 0.5:
        yield world.faults.uniform(0, 20)
        world.faults.choice(SURPRISES)(world)
        world.tick_soon()
