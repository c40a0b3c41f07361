# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack for the scene `video`. No forecast would divide a narrow model, so its route changes the forecast."""

import dataclasses
import importlib

import nodes
import server
from aiohttp import web

NODE_CLASS_MAPPINGS = {}
SPEEDUP = 4

_originals = {}


def _load(name):
    package = nodes.NODE_CLASS_MAPPINGS["DistorchDemoText"].__module__.rsplit(".", 2)[0]
    return importlib.import_module(f"{package}.{name}")


def _read_estimates(*args):
    estimates = _originals["read"](*args)
    places = _load("scheduler.timing.route_times")
    if (here := estimates.by_place.get(places.HERE)) is None:
        return estimates
    by_place = {places.HERE: here, places.TOGETHER: here._replace(seconds=here.seconds / SPEEDUP)}
    return dataclasses.replace(estimates, by_place=by_place)


def _make_spec(*args, **kwargs):
    return {**_originals["replica_spec"](*args, **kwargs), "split": "tokens"}


@server.PromptServer.instance.routes.post("/divided-videos")
async def divide_videos(request):
    is_on = (await request.json())["is_on"]
    for module, name, changed in (
        (_load("workers.hardware.estimates"), "read", _read_estimates),
        (_load("nodes.nodes"), "replica_spec", _make_spec),
    ):
        original = _originals.setdefault(name, getattr(module, name))
        setattr(module, name, changed if is_on else original)
    return web.json_response({})
